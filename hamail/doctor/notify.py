"""Would anybody be notified of a failure, whichever node is left?"""

from hamail.doctor.check import Opinions, ok, unknown, warn
from hamail.doctor.findings import Findings
from hamail.model.channels import HOW_TO_ADD, NO_CHANNEL, NotifySpec


def channels(f: Findings) -> Opinions:
    spec = f.spec.notify or NotifySpec()
    if not spec.channels:
        yield warn(f.spec.name, NO_CHANNEL, HOW_TO_ADD)
    views = {view.name: view.nodes for view in f.status.notify.channels} if f.status and f.status.notify else {}
    alive = {node.name for node in f.status.nodes if node.alive} if f.status else set()
    for name in sorted(spec.channels):
        results = {node: why for node, why in views.get(name, {}).items() if node in alive}
        test = f"hamailctl notify test {name}"
        for node, why in results.items():
            if why:
                yield warn(name, f"fails on {node}: {why}", f"fix that on {node}, then: {test}")
        if working := [node for node, why in results.items() if not why]:
            yield ok(name, f"passed its last check on {', '.join(working)}")
        if untried := sorted(f.spec.nodes.keys() - results.keys()):
            yield unknown(name, f"has not been checked on {', '.join(untried)}", test)
