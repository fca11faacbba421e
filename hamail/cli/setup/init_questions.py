"""Ask the questions of `hamailctl init`. After an invalid answer, show the reason and repeat only that question."""

import sys
from collections.abc import Callable, Collection
from functools import cached_property
from typing import TypeVar

import click
from msgspec.structs import replace

from hamail.admin import local_databases
from hamail.admin.local_databases import Database
from hamail.admin.setup import answers as setup_answers
from hamail.admin.setup import companion_choice, probe_account
from hamail.admin.setup.answers import (
    Answers,
    FenceAnswers,
    ProviderAnswers,
    parse_fence_option,
    parse_name_and_address,
    parse_public_address,
)
from hamail.admin.setup.companion_choice import ALL, NONE
from hamail.admin.setup.probe_account import ProbeAccount
from hamail.cli.app import App, ExitCode
from hamail.cli.setup import provider_questions
from hamail.cli.setup.account_questions import ask_for_account
from hamail.cli.setup.fence_questions import FenceQuestions
from hamail.cli.setup.output_and_prompts import ask_until_valid, print_answer_error, show_disks
from hamail.config.sites import are_apart
from hamail.services.base.setup_host import Machine
from hamail.services.companions.model import Companion, titles
from hamail.services.drbd.setup import HARDWARE_BASED_NAMES
from hamail.services.filesystem.setup import CandidateDisk, candidate_disks
from hamail.system.errors import SetupError

DEFAULT_MOUNT = "/srv/mail"
# A topic is the title of a question. It is also the key under which the answer is stored and can be changed.
SHARED_STORAGE_TOPIC = "Shared storage"
OWN_DISK_TOPIC = "Disk for mail"
FENCING_TOPIC = "Fence device"
STORAGE_KIND_TOPIC = "Kind of storage"
MOUNT_POINT_TOPIC = "Mounted at"
PROBE_TOPIC = "Test account"
NO_FENCE_QUESTION = (
    "Without one, mail stays down after a crash until you have switched the server off. Why is that acceptable"
)
PROBE_INTRODUCTION = (
    "With a test account, hamail regularly logs in and sends itself a mail.\n"
    "It must be an existing mailbox that nobody else uses. You can add it later."
)
OPTIONS_HINT = "All options, with an example: hamailctl init --help. For one server alone: hamailctl init --single"
CLUSTER_TOPIC = "Name of the cluster"
SECOND_SERVER_TOPIC = "Mail server 2"
SERVICES_BY_ANSWER = {"yes": ALL, "y": ALL, "no": NONE, "n": NONE}
T = TypeVar("T")


class NoSecondServer(Exception):
    """The administrator has only this server, so `init` goes on as `init --single` with the answers so far."""

    def __init__(self, cluster: str, node: str) -> None:
        super().__init__(cluster, node)
        self.cluster = cluster
        self.node = node


class InitQuestions:
    """Collects the answers for `init` from options and prompts. If it cannot prompt, it reports what is missing."""

    def __init__(self, app: App, machine: Machine, yes: bool, offer: Callable[[], list[Database]] = list) -> None:
        """`offer` returns the databases on this machine that the dialogue offers to replicate."""
        self._available_databases = offer
        self._app = app
        self._machine = machine
        self._interactive = not yes and not app.json and sys.stdin.isatty()
        self._options: dict[str, object] = {}
        self._accepted: dict[str, str] = {}  # Maps each question's topic to the answer that was accepted for it.
        # The topics that the user answered at a prompt rather than with a command-line option.
        self._typed_topics: set[str] = set()
        self._topic_to_change = ""
        self._last_answers: Answers | None = None

    def ask(self, given: dict[str, object], check: Callable[[Answers], object] = lambda _: None) -> Answers:
        """Ask until `check` accepts the whole set of answers. Raises SetupError if the user leaves an error unfixed."""
        self._options = given
        if not self._interactive:
            self._require_options()
        while True:
            answers = self._collect_answers()
            answers = replace(answers, provider=self._choose_provider(answers))
            self._last_answers = answers
            try:
                check(answers)
                return answers
            except SetupError as error:
                if not self._interactive:
                    raise
                print_answer_error(self._app, error)
                if not self.choose_answer_to_change():
                    raise

    def choose_answer_to_change(self) -> bool:
        """Let the user choose an answer to change. The next call of `ask` then repeats that question.

        Return False if the user gives up.
        """
        topic = self._ask_topic_to_change()
        self._topic_to_change = topic or ""
        return topic is not None

    def _require_options(self) -> None:
        """End with a usage error that lists the required options which are missing."""
        given = self._options
        options = {
            "--cluster": given["cluster"],
            "--node NAME=ADDRESS (twice)": _as_strings(given["nodes"])[1:],
            "--witness NAME=ADDRESS": given["witness"],
            "--vip ADDRESS/PREFIX": given["vips"] or given.get("sites") or given.get("public"),
            "--device PATH": given["device"],
            "--fence TEXT, or --no-fencing REASON": given["fences"] or given["no_fencing"] or given.get("drbd"),
        }
        if missing := [f"missing: {option}" for option, value in options.items() if not value]:
            why = "options are missing, and init may not ask (--yes, or no terminal); nothing was changed"
            self._app.abort(ExitCode.USAGE, why, missing, hint=OPTIONS_HINT)

    def _collect_answers(self) -> Answers:
        """Ask each question that has no valid answer yet."""
        given = self._options
        machine = self._machine
        cluster = self._answer_for(CLUSTER_TOPIC, "", given["cluster"], "mail", setup_answers.validate_name)
        nodes: dict[str, str] = {}
        options = _as_strings(given["nodes"])
        padded_options = options + ("",) * (2 - len(options))  # An empty text makes the dialogue ask for that server.
        for number, text in enumerate(padded_options, 1):
            question_suffix = "" if options or nodes else ", which is this one"
            nodes |= self._ask_node(f"Mail server {number}", question_suffix, "--node", text, nodes)
        witness = self._ask_node(
            "Witness", ", a small third machine that only votes", "--witness", given["witness"], nodes
        )
        # In a dialogue, the fence devices are asked for further below, once the kind of storage is known.
        fences = () if self._interactive else self._fences_from_options(nodes)
        interface = self._optional_answer("Interface", given["interface"])
        vips = self._ask_floating_addresses(nodes | witness, interface)
        all_nodes = nodes | witness
        sites = self._ask_by_node("Site", "sites", all_nodes, () if vips else all_nodes, setup_answers.validate_name)
        public = self._ask_by_node("Public address", "public", all_nodes, () if vips else nodes, parse_public_address)
        in_different_sites = are_apart([sites.get(name, "") for name in nodes], bool(vips))
        # For servers in different sites, the dialogue chooses DRBD without asking.
        drbd = (in_different_sites and self._interactive) or self._ask_whether_drbd()
        device = self._ask_device(drbd)
        mount = self._ask_mount_point(device)
        reason = str(given["no_fencing"])
        if self._interactive:
            fences, reason = self._ask_fencing(nodes, drbd)
        detection_ms = given.get("detection")
        return Answers(
            cluster=cluster,
            nodes=nodes,
            witness=witness,
            vips=vips,
            sites=sites,
            public=public,
            interface=interface,
            device=device,
            mount=mount,
            fstype=self._optional_answer("File system", given["fstype"]) or machine.fstype(device) or "ext4",
            fences=fences,
            watchdog=machine.watchdog_device()
            if given["watchdog"] is None
            else self._optional_answer("Watchdog", given["watchdog"]),
            detection_ms=detection_ms if isinstance(detection_ms, int) else 0,
            virtual=machine.is_virtual(),
            hoster=machine.hosting_provider(),
            unsafe_reason=reason,
            drbd=drbd,
            tunnel=bool(given.get("tunnel")),
            tunnel_network=self._optional_answer("Network of the tunnel", given.get("tunnel_network")),
            meta_device=self._ask_meta_device(drbd),
            databases=self._ask_databases(),
            companions=self._ask_companions(mount),
            probe=self._choose_probe_account(),
        )

    def _ask_floating_addresses(self, all_nodes: dict[str, str], interface: str) -> tuple[str, ...]:
        """Return the addresses that move with the mail. Servers in two sites have none."""
        given = self._options
        option = " ".join(_as_strings(given["vips"]))
        if not option and (given.get("sites") or given.get("public")):
            option = "none"

        def read(text: str) -> tuple[str, ...]:
            if text == "none":
                return ()
            return setup_answers.parse_floating_addresses(text, all_nodes, interface, self._machine)

        question_suffix = ", with its prefix (10.0.0.100/24), or none for two sites"
        return self._answer_for("Floating address", question_suffix, option, "", read)

    def _answer_for(
        self, topic: str, question_suffix: str, option: object, proposal: str, read: Callable[[str], T]
    ) -> T:
        """Return the answer for a topic, parsed by `read`.

        Use the earlier answer, or else the command-line option's value, if `read` accepts it. Otherwise prompt the
        user.
        """

        def read_and_store(text: str) -> T:
            answer = read(text)
            self._accepted[topic] = text
            return answer

        known_text = self._accepted.get(topic, str(option))
        if topic == self._topic_to_change:
            proposal = known_text
        elif known_text or not self._interactive:
            try:
                return read_and_store(known_text or proposal)
            except SetupError as error:
                if not self._interactive:
                    raise
                proposal = print_answer_error(self._app, error) or proposal
        self._typed_topics.add(topic)
        return ask_until_valid(self._app, topic + question_suffix, proposal, read_and_store)

    def _optional_answer(self, topic: str, option: object) -> str:
        """Return the value of an optional setting, taken from its command-line option.

        Prompt for the value only if the user has chosen to change this setting.
        """
        if topic == self._topic_to_change:
            self._accepted[topic] = ask_until_valid(self._app, f"{topic} (empty: leave it out)", "", str, empty=True)
        return self._accepted.setdefault(topic, str(option)) if option else ""

    def _ask_node(
        self, topic: str, question_suffix: str, flag: str, option: object, known_nodes: dict[str, str]
    ) -> dict[str, str]:
        """Return one further node as {name: address}, from the option `flag` or from a prompt."""

        may_be_none = topic == SECOND_SERVER_TOPIC and not option

        def read(text: str) -> tuple[str, str]:
            if may_be_none and text.lower() == "none":
                raise NoSecondServer(self._accepted[CLUSTER_TOPIC], next(iter(known_nodes)))
            # Read text from a command-line option strictly as NAME=ADDRESS. Unlike the prompts, the options may list
            # the servers in any order.
            if option and (topic not in self._typed_topics or "=" in text):
                return setup_answers.validate_node(*parse_name_and_address(text, flag), known_nodes)
            return setup_answers.parse_node(text, known_nodes, self._machine)

        local_address = "" if known_nodes else next(iter(self._machine.addresses()), "")
        proposal = f"n1={local_address}" if local_address else ""
        question_suffix += ", as NAME=ADDRESS" + (", or none if you have only one" if may_be_none else "")
        name, address = self._answer_for(topic, question_suffix, option, proposal, read)
        return {name: address}

    def _ask_by_node(
        self, topic: str, key: str, nodes: dict[str, str], needed: Collection[str], read: Callable[[str], str]
    ) -> dict[str, str]:
        """Return a setting that each node may have. At a terminal, ask for it for the `needed` nodes."""
        me = next((name for name, address in nodes.items() if address in self._machine.addresses()), "")
        flag = "--" + topic.lower().replace(" ", "-")
        given = setup_answers.values_by_node(flag, _as_strings(self._options.get(key)), nodes, me)
        asked = (name for name in nodes if name in given or (name in needed and self._interactive))
        return {name: self._answer_for(f"{topic} of {name}", "", given.get(name, ""), "", read) for name in asked}

    def _ask_whether_drbd(self) -> bool:
        """True if DRBD is to be used. Ask only if DRBD is installed and no option has named the disk."""
        if (
            self._options.get("drbd")
            or self._options["device"]
            or not (self._interactive and self._machine.has_program("drbdadm"))
        ):
            return bool(self._options.get("drbd"))
        question_suffix = ": drbd (each server has its own disk) or shared (both see one disk)"
        return (
            self._answer_for(
                STORAGE_KIND_TOPIC,
                question_suffix,
                "",
                "",
                lambda text: setup_answers.parse_choice(text, ("drbd", "shared")),
            )
            == "drbd"
        )

    def _ask_device(self, is_own_disk: bool) -> str:
        option = str(self._options["device"])
        if not self._interactive:
            return option
        topic = OWN_DISK_TOPIC if is_own_disk else SHARED_STORAGE_TOPIC
        self._accepted.pop(SHARED_STORAGE_TOPIC if is_own_disk else OWN_DISK_TOPIC, None)
        disks: list[CandidateDisk] = []
        if self._topic_to_change == topic or not self._accepted.get(topic, option):
            disks = (
                candidate_disks(self._machine, HARDWARE_BASED_NAMES) if is_own_disk else candidate_disks(self._machine)
            )
            show_disks(self._app, disks)
            if not is_own_disk and STORAGE_KIND_TOPIC not in self._accepted:
                self._app.print(
                    "Without a shared disk: apt install drbd-utils on both servers, and begin again.", "dim"
                )
        proposal = "1" if len(disks) == 1 and (disks[0].unused or is_own_disk) else ""
        whose = "this server's own" if is_own_disk else "the disk that both servers see"
        question_suffix = f", {whose} ({'number or ' if disks else ''}path)"
        device = self._answer_for(
            topic,
            question_suffix,
            option,
            proposal,
            lambda text: setup_answers.parse_device(text, disks, self._machine, is_own_disk),
        )
        # Store the disk's path instead of the menu number that the user may have typed, because the menu's numbering
        # may change.
        self._accepted[topic] = device
        return device

    def _ask_meta_device(self, drbd: bool) -> str:
        """Return the device for DRBD's meta-data. Prompt for it only if the user has chosen to change this answer."""
        topic = "Device for DRBD's meta-data"
        option = str(self._options.get("meta_device", ""))
        if not (drbd and self._interactive):
            self._accepted.pop(topic, None)
            return option
        if topic == self._topic_to_change:
            self._accepted[topic] = ask_until_valid(
                self._app, f"{topic} (empty: the end of the disk)", "", str, empty=True
            )
        return self._accepted.setdefault(topic, option)

    def _ask_databases(self) -> tuple[Database, ...]:
        options = _as_strings(self._options.get("databases"))
        if options or not self._interactive:
            return local_databases.selected_databases(options)
        question_suffix = " to the other server? (yes or no)"
        chosen = []
        for database in self._available_databases():
            if self._answer_for(f"Replicate {database.title}", question_suffix, "", "", _parse_yes_or_no) == "yes":
                chosen.append(database)
        return tuple(chosen)

    def _ask_companions(self, mount: str) -> tuple[Companion, ...]:
        options = _as_strings(self._options.get("services"))
        if options:
            return companion_choice.select(self._machine, mount, options)
        companions = companion_choice.found_here(self._machine, mount)
        if not companions:
            return ()

        def read(text: str) -> tuple[Companion, ...]:
            return companion_choice.select(self._machine, mount, [SERVICES_BY_ANSWER.get(text.lower(), text)])

        return self._answer_for(
            f"Move {titles(companions)} with the mail", "? (yes, no, or some names)", "", "yes", read
        )

    def _choose_provider(self, answers: Answers) -> ProviderAnswers | None:
        """Return the hosting provider's account from the answer file, the earlier answers or the dialogue."""
        from_file = self._options.get("provider")
        if from_file and isinstance(from_file, dict):
            return ProviderAnswers(parameters=from_file)
        named = str(self._options.get("provider_name") or "")
        if named and not self._interactive:
            why = "--provider asks for a secret, and init may not ask (--yes, or no terminal); nothing was changed"
            self._app.abort(
                ExitCode.USAGE, why, hint="Use [provider] in an answer file: hamailctl init --print-answers"
            )
        topic = provider_questions.TOPIC
        provider = provider_questions.provider_to_ask_for(answers, named) if self._interactive else ""
        if not provider:
            self._accepted.pop(topic, None)
            return None
        last = self._last_answers
        is_answered = topic in self._accepted and topic != self._topic_to_change
        if is_answered and last and (last.nodes, last.vips) == (answers.nodes, answers.vips):
            return last.provider
        chosen = provider_questions.ask_for_provider(self._app, provider, answers, self._machine.addresses())
        self._accepted[topic] = provider if chosen else "none"
        return chosen

    @cached_property
    def only_probe_account(self) -> ProbeAccount | None:
        """The test account of a set-up that has no other question."""
        return self._choose_probe_account()

    def _choose_probe_account(self) -> ProbeAccount | None:
        """Return the test account from the answer file, the earlier answers or the dialogue."""
        if user := str(self._options.get("probe_user", "")):
            password = probe_account.read_password(str(self._options["probe_password_file"]))
            return self._try_login(user, str(self._options["probe_address"]), password)
        if self._last_answers is not None and self._topic_to_change != PROBE_TOPIC:
            return self._last_answers.probe
        account = self._ask_probe_account() if self._interactive else None
        self._accepted[PROBE_TOPIC] = account.user if account else "none"
        return account

    def _ask_probe_account(self) -> ProbeAccount | None:
        self._app.print(PROBE_INTRODUCTION, "dim")
        wanted = click.confirm("Use a test account?", default=True, err=True)
        account = None
        while wanted:
            account = ask_for_account(self._app, account)
            if account is None:
                break
            try:
                return self._try_login(account.user, account.address, probe_account.validate_password(account.password))
            except SetupError as error:
                print_answer_error(self._app, error)
            wanted = click.confirm("Try again? (no: go on without a test account)", default=True, err=True)
        return None

    def _try_login(self, user: str, address: str, password: str) -> ProbeAccount:
        account = ProbeAccount(user=user, address=address, password=password)
        if probe_account.try_login(account, self._machine):
            self._app.print(f"  {user} can log in", "green")
        else:
            self._app.warn([f"Dovecot is not running, so the login of {user} was not tried"])
        return account

    def _ask_mount_point(self, device: str) -> str:
        def read(text: str) -> str:
            typed = MOUNT_POINT_TOPIC in self._typed_topics
            return setup_answers.parse_mount_point(text, device, self._machine) if typed else text.rstrip("/") or "/"

        proposal = self._machine.mount_point_of(device) or DEFAULT_MOUNT
        return self._answer_for(MOUNT_POINT_TOPIC, "", self._options["mount"], proposal, read)

    def _fences_from_options(self, nodes: dict[str, str]) -> tuple[FenceAnswers, ...]:
        """Return the fence devices from the --fence options, or the devices already read from an answer file."""
        given = self._options["fences"] if isinstance(self._options["fences"], tuple) else ()
        return tuple(fence if isinstance(fence, FenceAnswers) else parse_fence_option(fence, nodes) for fence in given)

    def _ask_fencing(self, nodes: dict[str, str], drbd: bool) -> tuple[tuple[FenceAnswers, ...], str]:
        """Return the fence devices and, if a shared disk has none, the administrator's reason for accepting that."""
        last = self._last_answers
        if last is not None and self._topic_to_change != FENCING_TOPIC and (last.fences or last.drbd == drbd):
            renamed = dict(zip(last.nodes, nodes, strict=True))
            kept = []
            for fence in last.fences:
                targets = {renamed[name]: plugs for name, plugs in fence.targets.items()}
                kept.append(replace(fence, targets=targets))
            return tuple(kept), last.unsafe_reason
        me = next((name for name, address in nodes.items() if address in self._machine.addresses()), "")
        dialogue = FenceQuestions(self._app, nodes, me)
        fences: tuple[FenceAnswers, ...] = ()
        reason = ""
        if last is None:
            try:
                fences = dialogue.test_given_devices(self._fences_from_options(nodes))
                reason = str(self._options["no_fencing"])
            except SetupError as error:
                print_answer_error(self._app, error)
        if not fences and not reason:
            fences = dialogue.ask_devices(optional=drbd)
            reason = "" if fences or drbd else ask_until_valid(self._app, NO_FENCE_QUESTION, "", str)
        self._accepted[FENCING_TOPIC] = ", ".join(f"{fence.name} ({fence.agent})" for fence in fences) or "none"
        return fences, reason

    def _ask_topic_to_change(self) -> str | None:
        """Ask which answer the user wants to change, and return that answer's topic.

        Return "" if the user wants the same answers checked again, or None if the user gives up.
        """
        self._app.print("Nothing was changed. Your answers:")
        topics = {str(number): topic for number, topic in enumerate(self._accepted, 1)}
        for number, topic in topics.items():
            self._app.print(f"  {number}  {topic}: {self._accepted[topic]}")

        def read(text: str) -> str:
            if text not in ("", "q", *topics):
                raise SetupError(f"{text!r} is not in the list")
            return text

        question = "Number of the answer to change (Enter: check again, q: quit)"
        try:
            choice = ask_until_valid(self._app, question, "", read, empty=True)
        except click.Abort:
            choice = "q"
        return None if choice == "q" else topics.get(choice, "")


def _parse_yes_or_no(text: str) -> str:
    return setup_answers.parse_choice(text, ("yes", "no"))


def _as_strings(given: object) -> tuple[str, ...]:
    return tuple(map(str, given)) if isinstance(given, tuple) else ()
