"""Could each node start the groups that it may have to take over, according to its self-test?"""

from hamail.doctor.check import Opinions, fail, ok, unknown
from hamail.doctor.findings import Findings


def tested(f: Findings) -> Opinions:
    for node in f.mail_nodes():
        report = f.reports.get(node)
        if report is None:
            yield unknown(node, f.why_unknown(node))
            continue
        faults = {group: why for group, why in sorted(report.spare.items()) if why}
        for group, folders in sorted(report.unlinked.items()):
            yield fail(node, f"could start {group}, but some mail would be hidden", folders)
        for group, why in faults.items():
            yield fail(node, f"could not start {group}: {why}", f"correct that on {node}; until then it is not a spare")
        if not faults and not report.unlinked:
            able = ", ".join(sorted(report.spare))
            yield ok(node, f"was tested: it could start {able}" if able else "has nothing to take over now")
