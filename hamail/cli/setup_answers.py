"""`init` and `join` with --answers: no question, no secret in the output, and safe to run again."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from hamail import trust
from hamail.cli.app import App, Exit
from hamail.cli.setup import read_or_end
from hamail.cli.setup_flow import Choices, Flow, as_root
from hamail.cli.setup_init import Init, listens, not_joined
from hamail.cli.setup_join import Join
from hamail.config import ConfigError, load_cluster, load_node
from hamail.config.rules.cluster import numeric
from hamail.control.client import ControlError
from hamail.enrol.token import Token, TokenError, read_token
from hamail.model.spec import ClusterSpec, NodeSpec
from hamail.setup import node as setup_node
from hamail.setup.machine import Machine
from hamail.setup.problem import SetupError
from hamail.setup.unattended import compare
from hamail.setup.unattended.file import NO_WATCHDOG, load
from hamail.text.files import TextError, read_secret


class Answered:
    def __init__(self, app: App, command: str, path: Path) -> None:
        """Ends the command if the file is wrong."""
        self._app, self._command, self._path, self._me = app, command, path, ""
        try:
            self._file, self._problems = load(path, for_init=command == "init")
        except ConfigError as error:
            hint = "Every key, with comments: hamailctl init --print-answers"
            app.end(
                Exit.USAGE, f"{path} cannot be used; nothing was changed", list(map(str, error.problems)), hint=hint
            )

    def check(self) -> None:
        file = self._file
        if self._app.json:
            empty = {"join": {}, "troubles": [], "configuration": ""}
            self._app.emit({"result": "checked", "changed": False, "node": file.first, **empty})
        self._app.say(f"{self._path} can be used. Disks and secret files were not checked.", "bold green")
        if len(file.addresses(witness=True)) > 1:
            self._app.say("It only fits an existing cluster: init sets up exactly one witness.", "yellow")
        self._app.say(f"Cluster {file.cluster}, floating address {' and '.join(file.vip)}")
        for name, node in file.nodes.items():
            role = "witness" if node.witness else f"mail on {file.disks_of(name)[0]}"
            allowed = f"; allowed: {', '.join(node.consents)}" if node.consents else ""
            self._app.say(f"  {name} ({node.address}): {'init' if name == file.first else 'join'}, {role}{allowed}")
        for fence in file.fencing:
            plugs = ", ".join(f"{name} on {' and '.join(plugs)}" for name, plugs in fence.targets.items())
            self._app.say(f"  fence device {fence.name} ({fence.agent}): {plugs}")

    def init(self) -> None:
        with as_root(self._app, "init"), self._keeping_hints():
            file, me = self._file, self._identify("")
            if me != file.first:
                raise SetupError(
                    f"this machine is {me}, and only {file.first} may run init; nothing was changed",
                    f"Run hamailctl join --answers {self._path} here",
                )
            flow = Init(self._app, self._choices())
            if self._is_set_up(flow):
                return
            if not flow.records.path.exists():
                self._require_new_cluster()
            device, meta = file.disks_of(me)
            given: dict[str, object] = {
                "cluster": file.cluster,
                "nodes": tuple(f"{name}={address}" for name, address in file.addresses(witness=False).items()),
                "witness": next((f"{name}={at}" for name, at in file.addresses(witness=True).items()), ""),
                "vips": file.vip,
                "device": device,
                "meta_device": meta,
                "databases": file.database,
                "fences": file.fencing,
                "provider": file.provider,
                "watchdog": "" if file.watchdog == NO_WATCHDOG else file.watchdog or None,
            }
            flow.run(
                given | {key: getattr(file, key) for key in ("interface", "drbd", "mount", "fstype", "no_fencing")}
            )

    def join(self, name: str, *, from_input: bool) -> None:
        with as_root(self._app, "join"), self._keeping_hints():
            me = self._identify(name)
            witness = self._file.nodes[me].witness
            disks = self._file.disks_of(me) if self._file.drbd and not witness else ("", "")
            flow = Join(self._app, self._choices(), *disks)
            if not self._is_set_up(flow) and not flow.resumed():
                flow.run(self._token(from_input), me, (), witness, self._require_agreement)

    def _identify(self, name: str) -> str:
        nodes, name = self._file.nodes, name or self._file.node
        here = Machine().addresses()
        found = [name] if name else [n for n, node in nodes.items() if numeric(node.address) in map(numeric, here)]
        if name and name not in nodes:
            raise SetupError(f"{self._path} has no [nodes.{name}]; nothing was changed")
        if len(found) != 1:
            raise SetupError(
                f"{'several nodes' if found else 'no node'} in {self._path} {'have' if found else 'has'} an address "
                f"of this machine ({', '.join(here) or 'none'}); nothing was changed",
                'Correct the addresses. For a witness behind NAT, set node = "NAME" in its copy of the file',
            )
        self._me = found[0]
        return self._me

    def _choices(self) -> Choices:
        file, allowed = self._file, self._file.nodes[self._me].consents
        common = Choices(
            apply_mail=file.apply_mail_settings,
            no_start=not file.start,
            yes=True,
            test_to=file.test_mail_to,
            filed=self._me,
        )
        if self._command == "init":
            wait = file.wait_for_witness
            return replace(common, prepare="prepare_storage" in allowed, shrink="shrink" in allowed, wait=wait)
        aside, databases = "set_mail_aside" in allowed, "set_databases_aside" in allowed
        return replace(common, aside=aside, databases_aside=databases, overwrite="overwrite_device" in allowed)

    def _require_new_cluster(self) -> None:
        """A playbook runs init again on a first server that was reinstalled, while the other one serves the mail."""
        file = self._file
        if len(file.addresses(witness=True)) != 1:
            self._problems.add(("nodes",), "init sets up exactly one witness; add other nodes later")
        for fence in file.fencing:
            for secret in fence.secrets.values():
                try:
                    why = "" if read_secret(secret).strip() else f"{secret}: is empty"
                except TextError as error:
                    why = str(error)
                if why:
                    self._problems.add(("fencing", fence.name, "secret_files"), why)
        try:
            if "credentials_file" in file.provider:
                trust.read_secret(Path(file.provider["credentials_file"]))
        except trust.Untrusted as error:
            self._problems.add(("provider", "credentials_file"), str(error))
        if self._problems:
            reasons = list(map(str, self._problems.found()))
            self._app.end(Exit.USAGE, f"{self._path} cannot be used; nothing was changed", reasons)
        for name, node in file.nodes.items():
            if name != self._me and listens(NodeSpec(name=name, address=node.address)):
                raise SetupError(
                    f"hamail already runs on {name}, and init would create a second cluster; nothing was changed",
                    "To replace a lost first server, see /usr/share/doc/hamail/docs/nodes.md",
                )

    def _is_set_up(self, flow: Flow) -> bool:
        """If it is, prints that nothing was changed, or raises SetupError for a file that does not match."""
        etc, me = flow.layout.etc, self._me
        if flow.records.path.exists():
            return False
        with flow.unfinished():  # undoes the files of an interrupted set-up
            if not ((etc / "cluster.toml").exists() and (etc / "node.toml").exists()):
                return False
        try:
            known, (spec, source) = load_node(etc / "node.toml").node, load_cluster(etc / "cluster.toml")
        except ConfigError as error:
            reasons = tuple(map(str, error.problems))
            raise SetupError("this machine's configuration cannot be read", reasons=reasons) from error
        with contextlib.suppress(ControlError):  # the file in /etc is only the first configuration
            if (state := self._app.client.state()).config.revision:
                spec, source = state.spec, state.config.source
        witness = self._file.nodes[me].witness
        if known != me:
            self._problems.add(("nodes", me), f"this machine is set up as {known}")
        for path, why in () if witness else compare.with_machine(self._file, spec, me, flow.machine, flow.layout):
            self._problems.add(path, why)
        self._require_agreement(spec)
        self._report_unchanged(flow, spec, source, setup_node.services(witness))
        return True

    def _report_unchanged(self, flow: Flow, spec: ClusterSpec, source: str, units: tuple[str, ...]) -> None:
        """Stopped services are not started: somebody may have stopped them on purpose."""
        app, me = self._app, self._me
        stopped = " ".join(unit for unit in units if self._file.start and not flow.machine.active(unit))
        troubles = [f"hamail does not run here. To start it: systemctl enable --now {stopped}"] if stopped else []
        waiting = not_joined(spec, me) if self._command == "init" else []
        if app.json:
            more = {"join": {}, "waiting": waiting, "configuration": source} if self._command == "init" else {}
            body = {"result": "unchanged", "changed": False, "node": me, "troubles": troubles, "test_mail": None}
            app.emit(body | more)
            raise SystemExit(int(Exit.FAILED if troubles else Exit.DONE))
        app.say(f"{me} is already set up as described in {self._path}. Nothing was changed.", "bold green")
        for name in waiting:
            app.say(f"{name} has not joined yet. For its token: hamailctl token create --node {name}")
        if troubles:
            app.end(Exit.FAILED, troubles[0])

    def _require_agreement(self, spec: ClusterSpec) -> None:
        for path, why in compare.with_cluster(self._file, spec):
            self._problems.add(path, why)
        if self._problems:
            raise SetupError(
                f"{self._path} does not match the existing cluster; nothing was changed",
                "Correct the file, or change the cluster with hamailctl config edit",
                tuple(map(str, self._problems.found())),
            )

    def _token(self, from_input: bool) -> Token:
        hint = f"On {self._file.first}: hamailctl token create --node {self._me}"
        if from_input and not sys.stdin.isatty():
            return read_or_end(self._app, "-")
        why = "is missing; or give the token through a pipe, with - as the last argument"
        if self._file.token_file:
            try:
                return read_token(read_secret(self._file.token_file))
            except (TokenError, TextError) as error:
                why = str(error)
        self._problems.add(("token_file",), why)
        reasons = list(map(str, self._problems.found()))
        return self._app.end(Exit.USAGE, f"{self._me} needs a token to join; nothing was changed", reasons, hint=hint)

    @contextlib.contextmanager
    def _keeping_hints(self) -> Iterator[None]:
        """JSON has no field for a hint, and nobody is there to run the command again without --json."""
        try:
            yield
        except SetupError as error:
            if self._app.json and error.hint:
                error.reasons += (error.hint,)
            raise
