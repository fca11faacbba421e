"""Lets `hamailctl init` make a pair of a single server.

The pair is a new cluster with the same name. It takes over the single server's channels, limits, jobs, backups and far
copy, and their records on the storage. Until it has started, FOLDER keeps the single server's files, so that
`init --cancel` can bring that server back. Mail needs no hamail meanwhile.
"""

import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from hamail.admin import local_node, node_provisioning
from hamail.admin.procedure.model import Context
from hamail.admin.setup import probe_account
from hamail.admin.setup.init import InitPlan
from hamail.admin.setup.migration import service_control
from hamail.admin.setup.single import parts
from hamail.api.client import ControlError
from hamail.config.cluster import load_cluster, parse_cluster
from hamail.config.problem import ConfigError, KeyPath
from hamail.config.toml_editor import TomlEditError, TomlEditor
from hamail.core.model.group_parts import is_plain_disk
from hamail.services.base import places
from hamail.services.base.file_transaction import remove
from hamail.services.base.places import Places
from hamail.services.base.setup_host import Machine
from hamail.services.mail import losses
from hamail.system.errors import SetupError
from hamail.system.text.lists import some_of

FOLDER = str(local_node.GROWING)
DISCARDED = f"{FOLDER}.discarded"  # The name of FOLDER while it is being deleted.
CONFIGURATION = "configuration.toml"  # The single server's newest configuration, in FOLDER.
GROUP = "mail"  # The name of the group that `init` makes.
STORAGE = "storage"  # The name of that group's file system.
NODE_FILES = ("node.toml", "pki/node.pem", "pki/ca.pem", "cluster.toml")
PLACES_SHOWN = 10
PAUSE = (
    "From now until the pair has started, hamail makes no backups, sends no alerts and copies nothing to a far server. "
    "Mail keeps running."
)


class Growth:
    """A single server on its way to becoming a pair. Every method that changes something can be repeated."""

    def __init__(self, machine: Machine, layout: node_provisioning.FileLayout, source: str) -> None:
        self._machine = machine
        self._layout = layout
        self._source = source
        self._spec = parse_cluster(source, "the single server's configuration")
        self._folder = machine.path(FOLDER)
        self._draft = self._folder.with_suffix(".draft")
        self._disks = parts.plain_disks(machine, self._spec)

    def is_same_as(self, other: "Growth | None") -> bool:
        return other is not None and other._source == self._source

    @classmethod
    def begun(cls, machine: Machine, layout: node_provisioning.FileLayout) -> "Growth | None":
        """Return the growth that an earlier run has begun, if any."""
        file = machine.path(FOLDER) / CONFIGURATION
        return cls(machine, layout, file.read_text()) if file.exists() else None

    @classmethod
    def find(cls, context: Context, layout: node_provisioning.FileLayout) -> "Growth | None":
        """Return the growth that a new `init` would be, or None on any other machine. Raises SetupError."""
        file = layout.etc / "cluster.toml"
        try:
            if file.exists() and not load_cluster(file)[0].is_single:
                return None
        except ConfigError:
            return None
        begun = cls.begun(context.machine, layout)
        if not file.exists():
            return begun
        try:
            state = context.cluster.state()
            parts.require_nothing_unfinished(context.cluster.status())
        except ControlError as error:
            if begun:
                return begun
            hint = "Its configuration is needed for the pair. Start it: systemctl start hamail-executor hamaild"
            raise SetupError(f"this single server's hamaild does not answer: {error.reason}", hint) from None
        if list(state.spec.groups) != [GROUP] or state.group(GROUP).stopped:
            raise SetupError(f"only a single server with the group {GROUP}, which must not be stopped, can grow")
        growth = cls(context.machine, layout, state.config.source)
        if any(map(losses.current, growth._disks[:1])):
            raise SetupError("mail has been lost on this server", "First restore it or give it up: hamailctl status")
        return growth

    def with_known_answers(self, given: Mapping[str, object]) -> dict[str, object]:
        """Add the answers that the single server has given already to the options of `init`. Raises SetupError."""
        if given["cluster"] not in ("", self._spec.name):
            why = "its backups and its far copy go by that name"
            raise SetupError(f"the pair must keep the name {self._spec.name}, because {why}", "Leave --cluster out")
        account = {
            key: probe_account.parameter_in(self._spec, key)
            for key in ("probe_user", "probe_address", "probe_password_file")
        }
        has_own_account = given.get("probe_user") or not account["probe_user"]
        return {**given, "cluster": self._spec.name, **({} if has_own_account else account)}

    def carry_over(self, plan: InitPlan) -> InitPlan:
        """Return the pair's plan with all that the administrator has added to the single server. Raises SetupError."""
        written = dict(_leaves(tomllib.loads(plan.configuration)))
        try:
            editor = TomlEditor(plan.configuration)
            for path, value in self._settings_to_keep():
                if path not in written:
                    editor.put(path, value)
            text = editor.text()
            spec = parse_cluster(text, "the configuration")
        except (ConfigError, TomlEditError) as error:
            hint = "Change that first: hamailctl config edit"
            raise SetupError(f"the single server's settings do not suit a pair: {error}", hint) from error
        kept = [*parts.describe_kept_mail(self._machine, self._disks), *self._describe_mail_that_stays(plan)]
        return replace(plan, configuration=text, spec=spec, remarks=(*plan.remarks, *kept, PAUSE))

    def _describe_mail_that_stays(self, plan: InitPlan) -> list[str]:
        """Name the folders that are protected now, but that no setting names any more, such as a deleted user's."""
        moving = Places(self._machine.path(folder.path).resolve() for folder in plan.mail.folders)
        recorded = (place for disk in self._disks for place in places.recorded(disk) or ())
        staying = [self._machine.name(place) for place in recorded if place.exists() and not moving.holds(place)]
        if not staying:
            return []
        return [f"{some_of(staying, PLACES_SHOWN)} will stay on this server, and be left out of the new backups"]

    def _settings_to_keep(self) -> Iterator[tuple[KeyPath, Any]]:
        disks = {resource.name for resource in self._spec.groups[GROUP].resources if is_plain_disk(resource)}
        for path, value in _leaves(tomllib.loads(self._source)):
            is_of_resource = path[:3] == ("groups", GROUP, "resources")
            if path[0] in ("cluster", "nodes") or (is_of_resource and path[3] in disks):
                continue
            if is_of_resource and path[4:] == ("after",):
                names = [value] if isinstance(value, str) else value
                yield path, list(dict.fromkeys(STORAGE if name in disks else name for name in names))
            else:
                yield path, value

    def set_aside(self) -> None:
        """Stop the single server's hamail, and make room for the files of the pair's first node."""
        etc = self._layout.etc
        if not (self._folder / "log").exists():  # The log leaves first and returns last, so the server is still whole.
            draft = self._draft
            remove(draft)
            draft.mkdir(0o700)
            self._machine.run_checked("cp", "-a", str(etc), str(draft / "etc"))
            (draft / CONFIGURATION).write_text(self._source)
            node_provisioning.flush(draft)
            self._forget()
            draft.rename(self._folder)
            node_provisioning.flush(self._folder)
        parts.stop_hamail(self._machine, self._disks)
        for place, name in self._state_folders():
            if place.exists() and not (self._folder / name).exists():
                self._machine.run_checked("mv", "-T", str(place), str(self._folder / name))
        service_control.forget_epochs(self._machine, self._layout.state)
        for name in NODE_FILES:
            (etc / name).unlink(missing_ok=True)
        node_provisioning.flush(etc, self._folder)

    def _state_folders(self) -> list[tuple[Path, str]]:
        return [(self._layout.state / "log", "log"), (self._machine.path(str(node_provisioning.CA_FOLDER)), "issuer")]

    def bring_back(self) -> None:
        """Make this a single server again. The files of the pair must be gone."""
        remove(self._draft)
        if not (self._folder / CONFIGURATION).exists():
            return
        self._machine.run_checked("cp", "-a", "-T", str(self._folder / "etc"), str(self._layout.etc))
        service_control.forget_epochs(self._machine, self._layout.state)
        for place, name in reversed(self._state_folders()):
            if (self._folder / name).exists():
                remove(place)
                self._machine.run_checked("mv", "-T", str(self._folder / name), str(place))
        node_provisioning.flush(self._layout.etc, self._folder)
        parts.start_hamail(self._machine)
        self._forget()

    def copy_records(self, mount: str) -> None:
        """Copy hamail's records from the plain disk to the pair's mounted storage."""
        storage = self._machine.path(mount)
        if not storage.samefile(self._disks[0]):
            for record in parts.records_in(self._disks[0]):
                remove(storage / record.name)
                self._machine.run_checked("cp", "-a", "-T", str(record), str(storage / record.name))

    def finish(self, mount: str) -> None:
        """Delete what is left of the single server, once the pair has the mail."""
        parts.delete_records(disk for disk in self._disks if disk != self._machine.path(mount))
        self._forget()

    def _forget(self) -> None:
        """Make FOLDER vanish in one step, because half of it would be of no use, and then delete its files."""
        if self._folder.exists():
            remove(self._machine.path(DISCARDED))
            self._folder.rename(self._machine.path(DISCARDED))
        remove(self._machine.path(DISCARDED))


def _leaves(table: Mapping[str, Any], above: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Yield each value of a TOML table that is no table itself, with its path."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _leaves(value, (*above, key))
        else:
            yield (*above, key), value
