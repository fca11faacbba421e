"""A healthy pair on DRBD, and the rows of the table of judges that break one thing of it."""

from typing import Any

from msgspec.structs import replace

from hamail.core.model.cluster_spec import Replication, RequiredProof, ResourceSpec
from hamail.core.model.jobs import FarFacts, JobView
from hamail.core.model.machine_facts import (
    STATE_FOLDER,
    CopyFacts,
    DovecotSurvey,
    DrbdFacts,
    PostfixSurvey,
    SetupProblem,
    StorageFacts,
    pack_survey,
)
from hamail.core.model.status import CopyView
from hamail.services.base.checks import Findings, Verdict
from tests.unit.admin.doctor.support import AT_MS, SPEC, findings, resource, status, with_settings
from tests.unit.api.fake import FakeBackend

OK, WARN, FAIL = Verdict.OK, Verdict.WARN, Verdict.FAIL
LINK = DrbdFacts(addresses=("a:7789", "b:7789"), connection="Connected", disk="UpToDate", peer_disk="UpToDate")
COPY = CopyFacts(version="8.4.11", drbd=LINK)
UNREAD = StorageFacts(directory="/srv/mail", device="/dev/drbd0", present=True, bare="immutable")
FACTS = {
    "copies": {"mail/drbd": COPY},
    "storage": {"mail/filesystem": UNREAD},
    "on_drbd": {"mail/filesystem": ("/dev/drbd0",)},
}


def far_copy(**facts: Any) -> Findings:
    group = SPEC.groups["mail"]
    far = ResourceSpec(name="far", agent="hamail:far", parameters={"server": "oslo"})
    spec = replace(SPEC, groups={"mail": replace(group, resources=(*group.resources, far))})
    job = JobView(group="mail", resource="far", far=FarFacts(server="oslo", **facts))
    return findings(spec=spec, status=replace(status(), jobs=(job,)))


def on_drbd(after: tuple[str, ...] = ("drbd",), **n2: Any) -> Findings:
    group = SPEC.groups["mail"]
    mount = replace(resource("filesystem", device="/dev/drbd0", directory="/srv/mail"), after=after)
    resources = (resource("drbd", resource="r0", device="/dev/drbd0"), mount, *group.resources[1:])
    return findings(FACTS, FACTS | n2, spec=replace(SPEC, groups={"mail": replace(group, resources=resources)}))


def copy(**changed: Any) -> Findings:
    return on_drbd(copies={"mail/drbd": replace(COPY, **changed)})


def link(**changed: Any) -> Findings:
    return copy(drbd=replace(LINK, **changed))


def marked_as_old() -> Findings:
    old = CopyView(resource="drbd", node="n2", role="copy", current=False, since_ms=1, state="old")
    group = replace(FakeBackend().status().groups[0], name="mail", copies=(old,))
    return replace(on_drbd(), status=replace(status(), groups=(group,)))


def unfenced(requires: RequiredProof = RequiredProof.COPIES, *more: ResourceSpec, **n1: Any) -> Findings:
    """The pair has neither fence devices nor watchdogs. `n1` is what differs on the active node."""
    f = on_drbd()
    disk, mount, *services = f.spec.groups["mail"].resources
    resources = (
        replace(disk, replicated=Replication()),
        mount,
        *(replace(r, after=(mount.name, *r.after)) for r in services),
    )
    shared = requires is not RequiredProof.COPIES
    group = replace(f.spec.groups["mail"], resources=(*resources, *more), requires=requires, shared_storage=shared)
    nodes = {name: replace(node, watchdog_device=None) for name, node in f.spec.nodes.items()}
    mounted = {"storage": {"mail/filesystem": replace(UNREAD, mounted=True, bare="hidden")}}
    return findings(FACTS | mounted | n1, FACTS, spec=replace(f.spec, groups={"mail": group}, nodes=nodes, fencing={}))


def queue_in(path: str, stored: bool) -> Findings:
    """Another group has a shared disk at /srv/web."""
    survey = PostfixSurvey(queue=path, stored=stored, interfaces="all", reachable=True)
    f = unfenced(**with_settings("postfix", **pack_survey([survey])))
    web = replace(SPEC.groups["mail"], name="web", resources=(resource("filesystem", directory="/srv/web"),))
    return replace(f, spec=replace(f.spec, groups=f.spec.groups | {"web": web}))


ROWS = [
    ("fence-device", unfenced(), OK, ()),
    ("fence-device", unfenced(RequiredProof.FENCING), FAIL, ()),
    ("watchdog-armed", unfenced(), OK, ()),
    ("watchdog-armed", unfenced(RequiredProof.FENCING), WARN, ()),
    ("copies-mirrored", unfenced(), OK, ()),
    ("copies-mirrored", unfenced(on_drbd={}), FAIL, ("/dev/drbd0",)),
    ("copies-mirrored", queue_in("/srv/mail/queue", True), OK, ()),
    ("copies-mirrored", queue_in("/var/spool/postfix", False), FAIL, ("/var/spool/postfix",)),
    ("copies-mirrored", queue_in("/srv/web/queue", True), FAIL, ("/srv/web/queue",)),
    (
        "copies-mirrored",
        unfenced(**with_settings("dovecot", **pack_survey(DovecotSurvey(outside=("/var/mail",))))),
        FAIL,
        ("/var/mail",),
    ),
    ("storage-drbd", on_drbd(), OK, ()),
    ("storage-drbd", on_drbd(after=()), FAIL, ()),
    ("storage-drbd", findings({"on_drbd": {"mail/filesystem": ("/dev/drbd3",)}}), FAIL, ("/dev/drbd3",)),
    ("copies-settings", on_drbd(), OK, ()),
    ("copies-settings", copy(mistakes=(SetupProblem(text="slow", remedy="x"),)), WARN, ("slow",)),
    ("copies-settings", copy(mistakes=(SetupProblem(text="lossy", remedy="x", unsafe=True),)), FAIL, ("lossy",)),
    ("copies-settings", copy(problem="no answer"), Verdict.UNKNOWN, ("no answer",)),
    ("copies-versions", on_drbd(), OK, ("8.4.11",)),
    ("copies-versions", copy(version="8.4.10"), WARN, ()),
    ("copies-versions", copy(version="9.2.1"), FAIL, ()),
    ("copies-link", on_drbd(), OK, ()),
    ("copies-link", link(connection="StandAlone"), FAIL, ("StandAlone",)),
    ("copies-link", link(connection="Connecting"), WARN, ()),
    ("copies-link", link(frozen=True), FAIL, ()),
    ("copies-link", link(disk="Outdated"), WARN, ()),
    ("copies-link", link(disk="Inconsistent"), WARN, ()),
    ("copies-link", link(addresses=("a:7789", "b:7790")), FAIL, ()),
    ("copies-link", marked_as_old(), WARN, ()),
    ("copies-far", far_copy(tested_ms=AT_MS - 1000), OK, ()),
    ("copies-far", far_copy(tested_ms=AT_MS - 1000, unfit="wrong key"), FAIL, ("wrong key",)),
    ("copies-far", far_copy(tested_ms=AT_MS - 700_000), WARN, ()),
    ("copies-far", far_copy(), WARN, ()),
    ("copies-far", far_copy(tested_ms=AT_MS - 1000, lacking="ann"), WARN, ("ann",)),
    ("copies-far", far_copy(tested_ms=AT_MS - 1000, taken_over=True), WARN, ()),
    ("copies-far", far_copy(tested_ms=AT_MS - 1000, taken_over=True, ports_closed=True), FAIL, ("oslo",)),
    ("copies-state", on_drbd(), OK, ()),
    ("copies-state", on_drbd(on_drbd={STATE_FOLDER: ("/dev/drbd0",)}), FAIL, ()),
]
