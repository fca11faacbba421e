"""Write a node's files, create its state file, and start its services. `init` and `join` share these steps."""

import contextlib
import grp
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from hamail.config.machine_checks import check_floating_addresses
from hamail.core.model.base import KEY_GROUP, NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.node_report import public_addresses
from hamail.pki.authority import PkiError
from hamail.pki.enrolment.messages import MAIL_FOLDERS, MAIL_FOLDERS_FILE, MailFolders
from hamail.services.base.file_transaction import FileTransaction, NewFile
from hamail.services.base.setup_host import Machine
from hamail.services.far.agent import FAR_PLAN
from hamail.services.shared_settings.shared_files import KEEP_HELO_NAME, RULES
from hamail.system import programs, safe_walk
from hamail.system.errors import SetupError
from hamail.system.systemd import systemctl

ETC = Path("/etc/hamail")
STATE = Path("/var/lib/hamail")
CA_FOLDER = Path("/var/lib/hamail-issuer")
PUBLIC = 0o644  # The file modes of a node's files.
GROUP_READS = 0o640
SECRET = 0o600
JOURNAL_TIMEOUT_S = 60
START_TIMEOUT_S = 400  # The executor and hamaild start one after the other, and their units allow three minutes each.
RENEWAL_TIMER = "hamail-renew.timer"
SYNC_RULES = f"{KEEP_HELO_NAME}   # each server greets with the name of its own public address\n".encode()
NODE_TEMPLATE = """\
# Settings of this node only. Written by `hamailctl {command}`. Every key: man 5 node.toml

node = "{node}"
"""
NODE_WATCHDOG = """\
watchdog_device = {device}   # the one that cluster.toml relies on
watchdog_timeout = "{timeout_s}s"
"""


class FileLayout:
    """The locations of a node's files. Tests use other folders."""

    def __init__(self, etc: Path = ETC, state: Path = STATE, group: str = KEY_GROUP) -> None:
        self.etc = etc
        self.state = state
        self.group = group

    @property
    def group_id(self) -> int:
        try:
            return grp.getgrnam(self.group).gr_gid
        except KeyError:
            raise SetupError(
                f"there is no group {self.group}: hamail is not installed on this machine",
                "Complete the installation: hamailctl install",
            ) from None

    @property
    def certificate(self) -> Path:
        return self.etc / "pki" / "node.pem"


def node_toml(node: NodeName, spec: ClusterSpec, command: str) -> str:
    """Return the text of a new node.toml. `command` is the command that its first line names as the author."""
    text = NODE_TEMPLATE.format(node=node, command=command)
    device = spec.nodes[node].watchdog_device
    if not device:
        return text
    # Quote the path as a TOML string. json.dumps can do that, because its escapes are valid in TOML.
    quoted = json.dumps(device, ensure_ascii=False)
    return text + NODE_WATCHDOG.format(device=quoted, timeout_s=spec.watchdog_timeout_s)


def node_files(
    layout: FileLayout,
    *,
    node: NodeName,
    spec: ClusterSpec,
    configuration: str,
    pair: str,
    authorities: str,
    secrets: dict[str, str],
    command: str,
) -> list[NewFile]:
    """Return the files that make this machine a node.

    `spec` is the parsed `configuration`. `pair` is the certificate and its key in one PEM text. `secrets` maps a path
    to its content.
    """
    group = layout.group_id
    rules = layout.etc / RULES.name
    own_groups = [candidate for candidate in spec.groups.values() if node in candidate.nodes]
    greets_with_own_name = any(public_addresses(spec, own, *own.nodes) for own in own_groups)
    sync_rules = []
    if greets_with_own_name and not rules.exists():
        sync_rules.append(NewFile(path=rules, content=SYNC_RULES, mode=PUBLIC))
    return [
        *sync_rules,
        NewFile(path=layout.etc / "pki" / "ca.pem", content=authorities.encode(), mode=GROUP_READS, group=group),
        NewFile(path=layout.certificate, content=pair.encode(), mode=GROUP_READS, group=group),
        *(NewFile(path=Path(path), content=text.encode(), mode=SECRET) for path, text in sorted(secrets.items())),
        NewFile(path=layout.etc / "cluster.toml", content=configuration.encode(), mode=PUBLIC),
        NewFile(path=layout.etc / "node.toml", content=node_toml(node, spec, command).encode(), mode=PUBLIC),
    ]


def require_not_set_up(layout: FileLayout, machine: Machine) -> None:
    """Raise SetupError if this machine is already a node, listing the files that show this."""
    existing_files = [
        path for path in (layout.etc / "cluster.toml", layout.etc / "node.toml", layout.certificate) if path.exists()
    ]
    if (layout.state / "log" / "journal").exists():
        existing_files.append(layout.state / "log" / "journal")
    if existing_files:
        raise SetupError(
            "this machine is already set up; nothing was changed",
            "To see its cluster: hamailctl status. To let another machine join: hamailctl token create --node NAME."
            " To start over, remove these files first",
            tuple(f"{path} exists" for path in existing_files),
        )
    if machine.path(str(FAR_PLAN)).exists():
        raise SetupError("this machine holds a far copy; nothing was changed", "To end that: hamailctl far remove")
    if machine.has_systemd() and machine.is_unit_active("hamaild"):
        raise SetupError("hamaild is running here; nothing was changed", "systemctl stop hamaild")


def initialise_journal(layout: FileLayout, rejoining: bool) -> None:
    """Create the node's state file, which holds its Raft log. Raises SetupError.

    `rejoining` is True if the node has been in the cluster before and has lost its state file.
    """
    argv = [str(Path(sys.executable).with_name("hamaild")), "--config", str(layout.etc / "node.toml"), "--initialise"]
    if rejoining:
        argv.append("--replaced-disk")
    _run(argv, JOURNAL_TIMEOUT_S, "the state file could not be created: ")


def _run(argv: list[str], timeout_s: float, failed: str = "") -> None:
    """Run a program, and raise SetupError if it fails. `failed` is the prefix of the error message."""
    try:
        done = programs.run(argv, timeout_s)
    except programs.ProgramError as error:
        raise SetupError(f"{failed}{error}") from error
    if done.code:
        raise SetupError(f"{failed}{done.stderr.strip()[-500:] or 'no reason given'}")


def require_vips_fit_interfaces(spec: ClusterSpec, machine: Machine, node: NodeName) -> None:
    if misfits := check_floating_addresses(spec, machine.interfaces, node):
        reasons = tuple(problem.reason for problem in misfits)
        raise SetupError("this machine does not match the configuration", reasons=reasons)


@contextlib.contextmanager
def setup_transaction(
    layout: FileLayout, planned: list[NewFile], trees: list[Path], hint: str = ""
) -> Iterator[Callable[[list[NewFile], bool], None]]:
    """A context manager for setting up this machine as a node. If the `with` block fails, all changes are undone.

    The block receives a function `(files, rejoining)` that writes the node's files and creates its state file. hamaild
    must not run before the block ends.
    """
    placement = FileTransaction(layout.etc)
    log_folder = layout.state / "log"
    # The state file is part of the transaction, because on its own it would make the machine count as set up.
    state_file = log_folder / "journal" if log_folder.exists() else log_folder

    def write(files: list[NewFile], rejoining: bool) -> None:
        placement.write_files(files)
        initialise_journal(layout, rejoining)
        flush(layout.etc, layout.state, *trees)

    placement.begin(planned, [*trees, state_file])
    try:
        yield write
    except BaseException as error:
        placement.roll_back()
        if not isinstance(error, SetupError | PkiError):
            raise
        raise SetupError(f"{error}; all changes were undone", hint or getattr(error, "hint", "")) from error
    placement.commit()


def flush(*folders: Path) -> None:
    """Make everything on the file systems of these folders survive a power cut. Raises OSError.

    Syncing single files would miss their owners, new folders, and what programs such as systemctl have written.
    """
    for folder in filter(Path.exists, folders):
        with safe_walk.open_folder(folder) as descriptor:
            safe_walk.sync_file_system(descriptor)


def start_units(machine: Machine, units: tuple[str, ...]) -> None:
    if not machine.has_systemd():
        raise SetupError("systemd does not run here")
    _run(systemctl.command("enable", "--now", *units), START_TIMEOUT_S)


def hamail_units(witness: bool) -> tuple[str, ...]:
    return ("hamaild.service",) if witness else ("hamail-executor.service", "hamaild.service")


def load_mail_folders(etc: Path) -> MailFolders:
    """Load this server's list of mail folder links and of mail owners' ids, which is sent to servers that join.

    Raises SetupError, OSError.
    """
    return MAIL_FOLDERS.read(etc / MAIL_FOLDERS_FILE) or MailFolders()


def save_mail_folders(etc: Path, published: MailFolders) -> None:
    MAIL_FOLDERS.write(etc / MAIL_FOLDERS_FILE, published)
