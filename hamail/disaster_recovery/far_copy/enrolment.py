"""Makes a machine a far server, and keeps its folders and its gate up to date. All of this runs on that machine.

The gate is the shell script that sshd runs for the cluster's key. It allows only a fixed set of requests.
"""

import os
import stat
from pathlib import Path

from hamail.admin import local_node
from hamail.admin.setup.migration import folder_switch, joining_server
from hamail.admin.ssh import keys
from hamail.admin.sync import files
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import dsync, growth, keeper, known_accounts, own_tree, protocol
from hamail.disaster_recovery.far_copy.containers.services import services_for, services_of
from hamail.disaster_recovery.far_copy.history import limits
from hamail.disaster_recovery.far_copy.history.reading import HistoryReader
from hamail.disaster_recovery.far_copy.history.tree import FOLLOWS
from hamail.disaster_recovery.far_copy.protocol import FarPlan, StoreRecord
from hamail.disaster_recovery.far_copy.state import STORE, SYNC_DESCRIPTOR, FarState, Mode, write_file
from hamail.entry_points import EntryPoint
from hamail.services import dovecot_commands
from hamail.services.base import places
from hamail.services.docker import inside
from hamail.services.dovecot import mailbox_paths
from hamail.services.dovecot import settings as dovecot
from hamail.services.dovecot.mailboxes import folders, mails
from hamail.services.dovecot_commands import DOVECONF, quick_doveadm
from hamail.services.mail.setup import FolderMove
from hamail.system import locks, safe_walk
from hamail.system.errors import SetupError
from hamail.system.packages.dpkg import installed_packages
from hamail.system.programs import read_head
from hamail.system.text.shell import shell_words

KEY_COMMENT = "hamail-far"
KEY_PATTERN = f" {KEY_COMMENT}$"  # Matches the cluster's lines in authorized_keys.
GATE_LOCK_S = 60.0
USUAL_PLACES = ("/var/mail", "/var/vmail", "/home")  # These are searched for existing mail.
SYNC_FINISH_UNIT = "hamail-sync-finish.service"

# The template of the gate. sshd runs it for each user, so it must start quickly. It opens the file `sessions` before it
# reads the mode, so that a change of the mode finds every sync. For `status` and `mails`, further arguments follow the
# user's name, each on its own line.
#
# A request looks like "folders ann@example.org": a verb, and then a user. Only a merge needs doveadm, which must never
# open a tree that follows the history, or is about to. `doveadm_for` runs it, through `suspended_doveadm` if the
# account is suspended. Names in single braces are filled in by `str.format`.
GATE = """verb=${{SSH_ORIGINAL_COMMAND%% *}} user=${{SSH_ORIGINAL_COMMAND#* }}
[ "$verb" != {ask} ] || exec {server}
refuse() {{ echo "$1" >&2; exit 75; }}
exec {descriptor}>>{sessions}
for file in {records}; do [ -e "$file" ] || refuse "the far server's store is empty or not mounted"; done
[ "$verb" != open ] || exit 0
upgrade="if hamail is older on the main site than on the far server, upgrade it"
[ -e {serving} ] || [ -e {closed} ] || refuse "the far server is a copy, and opens no mailbox; $upgrade"
[ ! -e {follows} ] || refuse "the far server has not finished its takeover"
set -f; IFS='
'; set -- $user
doveadm_for() {{
    name=$1; shift
    [ ! -s {suspended_names} ] || ! grep -qxF -- "$name" {suspended_names} || exec {suspended_doveadm} "$name" "$@"
    exec {doveadm} "$@"
}}
case $verb in
status) user=$1; shift; doveadm_for "$user" -f tab mailbox status -u "$user" -- {status_fields} "$@" ;;
mails) user=$1; shift; doveadm_for "$user" -f tab fetch -u "$user" -- {mail_fields} "$@" ;;
folders) doveadm_for "$user" -f tab mailbox status -u "$user" {folders} ;;
{merge}) user=${{user% dsync-server}}; doveadm_for "$user" {sync_options} dsync-server -T {stall} -u "$user" ;;
*) refuse "the far server does not know this request; $upgrade" ;;
esac
"""


class Enrolment:
    """Sets this machine up as a far server.

    The methods raise HamailError or OSError. Each of them can be repeated after an interruption.
    """

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._machine = state.machine

    def check(self, plan: FarPlan) -> bool:
        """Refuse a machine that is not fit for this plan. Return True if it has taken over that group."""
        self.require_unused(plan)
        missing = self.missing_packages(plan)
        if missing:
            raise SetupError(
                "it lacks packages of the mail services", f"Run there: apt install {shell_words(*missing)}"
            )
        services_for(self._state, plan).check(plan)
        growth.check(self._state, plan)
        return self._state.mode is not Mode.COPY

    def missing_packages(self, plan: FarPlan) -> list[str]:
        return sorted(set(plan.packages) - installed_packages())

    def require_unused(self, plan: FarPlan) -> None:
        """Refuse a machine that is a node, is the far copy of another group, or has other mail."""
        if self._machine.path(str(local_node.NODE_CONFIG)).exists():
            raise SetupError("it is a node of a cluster, and a far server must be a machine of its own")
        owners = self._present_owners(plan)
        others = owners - {plan.owner}
        if others:
            raise SetupError(f"it is the far copy of {min(others)}, and each group needs a far server of its own")
        if not owners:
            self._refuse_other_mail(plan)

    def _present_owners(self, plan: FarPlan) -> set[str]:
        """Return the groups, as "CLUSTER/GROUP", whose far copy this machine already is."""
        owners = set()
        if self._state.plan_file.exists():
            owners.add(self._state.plan.owner)
        for file in self._state.store_record_files(plan):
            if record := STORE.read(file):
                owners.add(record.owner)
        return owners

    def _refuse_other_mail(self, plan: FarPlan) -> None:
        searched = {*plan.mail_disks, *plan.places, *plan.links.links, *USUAL_PLACES}
        if self._machine.has_program(DOVECONF):
            settings = dovecot.read_settings(self._machine.ask, dovecot.CONFIG).global_settings()
            searched.update(root.path for root in mailbox_paths.mail_roots(settings))
        for place in sorted(searched - {"", "/"}):
            folder = self._machine.path(place)
            mail = safe_walk.survey(folder, queue=False).personal if folder.is_dir() else ""
            if mail:
                raise SetupError(f"it already has other mail, such as {mail}", "Use a server without mail")

    def enrol(self, plan: FarPlan, public_key: str) -> list[str]:
        """Accept the cluster's key, and stop serving unless this is a takeover. Return this machine's host keys."""
        has_taken_over = self.check(plan)
        line = keys.authorized_line(public_key, command=f"sh {self._state.folder}/gate", comment=KEY_COMMENT)
        self._state.folder.mkdir(0o755, parents=True, exist_ok=True)
        growth.follow(self._state, plan)
        if not has_taken_over:
            self._make_folders(plan)
            self._admit_places(plan)
            self._state.save_plan(plan)
            self._make_store_records(plan)
            self.prepare(plan)
            self.hold_back_mail(plan)
            services_of(self._state).enable()
            self._machine.systemd.enable(SYNC_FINISH_UNIT)
        keys.replace_lines(self._machine.path(keys.AUTHORIZED_KEYS), KEY_PATTERN, line)
        os.sync()
        key_files = sorted(self._machine.path(str(keys.HOST_KEY.parent)).glob("ssh_host_*.pub"))
        return [" ".join(file.read_text().split()[:2]) for file in key_files]

    def _admit_places(self, plan: FarPlan) -> None:
        mounts = [self._machine.path(mount) for mount in plan.mounts]
        for mount in mounts if plan.has_places else ():
            places.record(mount, ())
        limits.admit(mounts, plan.places, takes_files=True)  # The copier reports those that are refused.

    def _make_store_records(self, plan: FarPlan) -> None:
        for file in self._state.store_record_files(plan):
            if not file.exists():
                STORE.write(file, StoreRecord(owner=plan.owner))

    def hold_back_mail(self, plan: FarPlan) -> None:
        """Stop mail, and keep it from opening a port before a takeover. Its packages need not be installed yet."""
        services_for(self._state, plan).hold_back(plan)

    def prepare(self, plan: FarPlan) -> None:
        """Save a plan that may have changed, and update the folders and the gate to match it."""
        with self._state.locked_as_copy():
            if plan.owner != self._state.plan.owner:
                raise SetupError(f"it is the far copy of {self._state.plan.owner}")
            self._make_folders(plan)
            self._state.save_plan(plan)
            services_of(self._state).follow_plan(plan)
            self._write_gate(plan)
            keeper.start(self._state)

    def renew_gate(self) -> None:
        """Write the gate again, because an earlier version of hamail may have written it."""
        self._write_gate(self._state.plan)

    def _write_gate(self, plan: FarPlan) -> None:
        state = self._state
        launcher = shell_words(*EntryPoint.FAR_SUSPENDED_DOVEADM.installed())
        store = state.store
        try:
            dovecot_commands.installation()
            doveadm = shell_words(*quick_doveadm(store.configs("dovecot")[0]))
        except inside.NotRunning:  # A merge may create the container, and only hamail can then find it.
            doveadm = f'{launcher} "$name"'
        text = GATE.format(
            ask=protocol.ASK,
            server=shell_words(*EntryPoint.FAR_SERVER.installed()),
            descriptor=SYNC_DESCRIPTOR,
            sessions=state.sessions_file,
            serving=state.serving_file,
            closed=state.closed_file,
            follows=shell_words(HistoryReader(state.store.mounts).folder / FOLLOWS),
            records=shell_words(*state.store_record_files(plan)),
            doveadm=doveadm,
            suspended_names=state.folder / known_accounts.SUSPENDED_NAMES,
            suspended_doveadm=launcher,
            folders=shell_words(*dsync.FOLDERS),
            status_fields=shell_words(folders.STATUS_FIELDS),
            mail_fields=shell_words(mails.MAIL_FIELDS),
            merge=dsync.MERGE,
            sync_options=shell_words(*dsync.options_for_sync()),
            stall=dsync.STALL_S,
        )
        gate = state.folder / "gate"
        with locks.locked(state.folder / "gate.lock", wait_s=GATE_LOCK_S):
            own_tree.require_staying_installed(state)  # The gate names programs of this version.
            if read_head(gate) != text:
                write_file(gate, text.encode())

    def _make_folders(self, plan: FarPlan) -> None:
        for server in GroupParts(plan.group).postfix:
            main_cf = self._machine.path(server.config) / "main.cf"
            if not main_cf.exists():
                write_file(main_cf, b"", 0o644)
        entries = {str(self._machine.path(path)): entry for path, entry in plan.files.items()}
        changed = {path: entry for path, entry in entries.items() if files.read(path) != entry}
        for folder in {Path(path).parent for path in changed} if plan.is_stack else ():
            folder.mkdir(0o755, parents=True, exist_ok=True)
        files.put_in_place(files.write_drafts(changed))
        for path, entry in entries.items():
            if stat.S_ISDIR(entry.mode):  # It may have been there before, as a mount point is.
                with safe_walk.open_folder(Path(path)) as handle:
                    os.fchown(handle, *files.ids_of(path, entry))
                    os.fchmod(handle, stat.S_IMODE(entry.mode))
        joining_server.make_link_parent_folders(self._machine, plan.links)
        for path, link in plan.links.links.items():
            move = FolderMove(path=path, target=link.target, what="mail")
            folder_switch.replace_with_link(self._machine, move, ".before-far")
