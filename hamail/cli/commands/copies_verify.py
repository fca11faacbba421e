"""`hamailctl copies verify` compares the disks that DRBD mirrors."""

from msgspec import Struct

from hamail.admin.procedure.model import Context
from hamail.admin.replication.verify_disks import Comparison, VerifyDisks
from hamail.cli.app import App, ExitCode
from hamail.cli.procedures import run_procedure, show_plan
from hamail.core.model.base import GroupName
from hamail.core.wording.render import format_bytes
from hamail.services.drbd.state import DIFFERENCE_BYTES_MAX


class VerifiedDisk(Struct, frozen=True, kw_only=True):
    group: GroupName
    resource: str
    # "equal" if the replicas matched, "repaired" if they differed, "started" if the command did not wait,
    # or "planned" with --dry-run.
    result: str
    differing_bytes: int


class VerificationDocument(Struct, frozen=True, kw_only=True):
    disks: tuple[VerifiedDisk, ...]


def verify(app: App, group: str, if_active: bool, no_wait: bool, dry_run: bool) -> None:

    def make(context: Context) -> VerifyDisks:
        return VerifyDisks(context, group, if_active=if_active, wait=not no_wait)

    if dry_run:
        comparisons = [Comparison(disk=disk, result="planned") for disk in show_plan(app, make).disks]
    else:
        comparisons = run_procedure(app, make, yes=True)
        _print_comparisons(app, comparisons)
    app.print_json(VerificationDocument(disks=tuple(map(_as_verified_disk, comparisons))))


def _as_verified_disk(comparison: Comparison) -> VerifiedDisk:
    disk = comparison.disk
    return VerifiedDisk(
        group=disk.group, resource=disk.name, result=comparison.result, differing_bytes=comparison.differing_bytes
    )


def _print_comparisons(app: App, comparisons: list[Comparison]) -> None:
    """Exit with an error unless every disk was compared completely, and its differences are repaired automatically."""
    problems = []
    for comparison in comparisons:
        disk = comparison.disk
        title = f"{disk.name} of {disk.group}"
        differing = format_bytes(comparison.differing_bytes)
        if comparison.differing_bytes > DIFFERENCE_BYTES_MAX:
            seed = f"hamailctl copies seed {disk.group} {disk.spare} {disk.name}"
            problems.append(f"{title} differs by at least {differing}; to replace it: {seed}")
        elif comparison.result == "interrupted":
            problems.append(f"DRBD was disconnected before it had compared all of {disk.name}; run this again")
        elif comparison.result == "repaired":
            app.print(f"{title}: {differing} differed, and will be copied to {disk.spare} again.")
        elif comparison.result == "started":
            app.print(f"{title}: DRBD is comparing them.")
        else:
            app.print(f"{title}: the disks are equal.")
    if problems:
        app.abort(ExitCode.FAILED, "the copies were not found to be equal", problems)
