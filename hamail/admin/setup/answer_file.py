"""Read and validate the answer file for an unattended `init` or `join`.

Validation reads nothing else on the machine, so an answer file can be checked anywhere.
"""

import re
import tomllib
from pathlib import Path
from typing import Any

from msgspec import Struct

from hamail.admin.local_databases import TITLES
from hamail.admin.setup import new_tunnel, probe_account
from hamail.admin.setup.answers import SECRETS, Answers, FenceAnswers, ProviderAnswers
from hamail.admin.setup.config_template import cluster_toml
from hamail.config import rules, toml_reader
from hamail.config.cluster import read_cluster, read_device_kind
from hamail.config.problem import ConfigError, KeyLineIndex, Problem, ProblemCollector
from hamail.config.rules.addresses import parse_floating_addresses, standard_addresses
from hamail.config.toml_reader import FILE_BYTES_MAX, TomlSection, did_you_mean_hint, parse_ip, path_problem, read_toml
from hamail.config.value_forms import FENCE_FORMS, split_words
from hamail.core.model.hosting_provider import COMMAND_PARAMETERS, PROVIDER_PARAMETERS
from hamail.core.model.mailtest import RECIPIENT_PATTERN
from hamail.core.timing import DETECTION_MS_MAX, DETECTION_MS_MIN
from hamail.system.errors import SetupError
from hamail.system.text.files import TextError, read_text
from hamail.system.text.names import looks_secret

NO_WATCHDOG = "none"
# The keys with which a node permits a step that changes a disk or sets data aside.
CONSENT_KEYS = ("prepare_storage", "shrink", "overwrite_device", "set_mail_aside", "set_databases_aside")
PROBE_KEYS = ("probe_user", "probe_address", "probe_password_file")
# Maps a key of the resource group in the generated cluster.toml to the corresponding key of the answer file, so that
# errors can point to the answer file. Nodes and fence devices need no entry, because their keys are the same in both
# files.
_ANSWER_KEYS = {
    "interface": "interface",
    "vip": "vip",
    "directory": "mount",
    "storage": "device",
    "unsafe_reason": "no_fencing",
    "groups": "fencing",
}


class NodeAnswers(Struct, frozen=True, kw_only=True):
    """One [nodes.NAME] table of an answer file. `consents` lists the CONSENT_KEYS that are true."""

    address: str
    witness: bool
    device: str
    meta_device: str
    consents: tuple[str, ...]
    site: str
    public_address: str


class AnswerFile(Struct, frozen=True, kw_only=True):
    """The content of an answer file. Each field is named after its key, and is empty if the key was not given."""

    cluster: str
    nodes: dict[str, NodeAnswers]
    first: str
    node: str
    vip: tuple[str, ...]
    interface: str
    device: str
    drbd: bool
    tunnel: bool
    tunnel_network: str
    meta_device: str
    mount: str
    fstype: str
    database: tuple[str, ...]
    service: tuple[str, ...]
    fencing: tuple[FenceAnswers, ...]
    no_fencing: str
    watchdog: str
    detection: int  # In milliseconds.
    apply_mail_settings: bool
    test_mail_to: str
    probe_user: str
    probe_address: str
    probe_password_file: str
    start: bool
    wait_for_witness: bool | None  # With None, `init` waits if mail is running.
    token_file: str
    provider: dict[str, str]  # The hosting provider's settings, which become parameters of hamail:vip.

    def addresses(self, *, witness: bool) -> dict[str, str]:
        return {name: node.address for name, node in self.nodes.items() if node.witness == witness}

    def values(self, key: str) -> dict[str, str]:
        """Return a key's value for each node that has it."""
        return {name: getattr(node, key) for name, node in self.nodes.items() if getattr(node, key)}

    def node_disks(self, name: str) -> tuple[str, str]:
        """Return a node's disk for mail and its disk for DRBD's meta-data."""
        return self.nodes[name].device or self.device, self.nodes[name].meta_device or self.meta_device


def load(path: Path, *, for_init: bool) -> tuple[AnswerFile, ProblemCollector]:
    """Read and validate an answer file. Raises ConfigError with all its problems.

    The returned `ProblemCollector` is empty. The caller can use it to report further problems with line numbers.
    """
    try:
        text = read_text(path, FILE_BYTES_MAX)
    except TextError as error:
        raise ConfigError((Problem(str(path), error.reason),)) from error
    data = read_toml(text, str(path))
    problems = ProblemCollector(str(path), KeyLineIndex(text))
    _normalise(data, problems)
    toml_reader.refuse_curly_quotes_anywhere(data, problems)
    answers = _read_answers(TomlSection(data, (), problems))
    if not problems.incomplete:
        _check_nodes(answers, problems)
        _check_values(answers, problems)
        _check_probe_account(answers, problems)
        if for_init:
            _check_complete(answers, {key.lower() for key in data}, problems)
    if for_init and not problems:
        _check_configuration(answers, problems)
    if problems:
        raise ConfigError(problems.in_line_order())
    return answers, problems


def _normalise(data: dict[str, Any], problems: ProblemCollector) -> None:
    """Rewrite the answer file's short forms in `data`, such as a string in place of a list, to their full form.

    Keys that are in the wrong place are reported and removed, so that they get a specific message instead of "is not
    known".
    """
    for key in ("vip", "database"):
        if isinstance(data.get(key), str):
            data[key] = split_words(data[key])
    if data.get("watchdog") == "" or data.get("watchdog") is False:
        data["watchdog"] = NO_WATCHDOG
    if data.pop("token", None) is not None:
        problems.add(("token",), "is a secret; give it on standard input, or name its file in token_file")
    if data.pop("probe_password", None) is not None:
        problems.add(("probe_password",), "is a secret; put it into a file, and name that in probe_password_file")
    for key in CONSENT_KEYS:
        if data.pop(key, None) is not None:
            problems.add((key,), "belongs under the [nodes.NAME] of the server that it is meant for")
    cluster_wide_keys = set(AnswerFile.__struct_fields__) - set(NodeAnswers.__struct_fields__)
    provider = data.get("provider")
    if isinstance(provider, dict) and isinstance(provider.get("servers"), dict):
        provider["servers"] = " ".join(f"{node}={server}" for node, server in provider["servers"].items())
    for kind in ("nodes", "fencing"):
        tables = data[kind].items() if isinstance(data.get(kind), dict) else ()
        for name, table in tables:
            if not isinstance(table, dict):
                continue
            for key in sorted(cluster_wide_keys & table.keys()):
                problems.add((kind, name, key), "is for the whole cluster; move it above the first [table]")
                data.setdefault(key, table.pop(key))
            if isinstance(targets := table.get("targets"), dict):
                table["targets"] = {node: _plugs_as_text(plugs) for node, plugs in targets.items()}


def _plugs_as_text(value: object) -> object:
    if isinstance(value, list):
        return [str(plug) if type(plug) is int else plug for plug in value]
    return str(value) if type(value) is int else value


def _read_answers(root: TomlSection) -> AnswerFile:
    nodes = {name: _read_node(section) for name, section in root.tables("nodes", required=True)}
    root.one_of("template", ("mail-pair",), "mail-pair")
    answers = AnswerFile(
        cluster=root.name("cluster"),
        nodes=nodes,
        first=root.optional_name("first") or next((name for name, node in nodes.items() if not node.witness), ""),
        node=root.optional_name("node"),
        vip=root.string_list("vip"),
        interface=root.optional_text("interface") or "",
        device=root.optional_path("device") or "",
        drbd=root.boolean("drbd", False),
        tunnel=root.boolean("tunnel", False),
        tunnel_network=root.optional_text("tunnel_network") or "",
        meta_device=root.optional_path("meta_device") or "",
        mount=(root.optional_path("mount") or "").rstrip("/"),
        fstype=root.optional_text("fstype") or "",
        database=tuple(kind for kind in root.string_list("database") if kind != "none"),
        service=tuple(root.string_list("service")),
        fencing=tuple(_read_fence(name, section) for name, section in root.tables("fencing")),
        no_fencing=root.optional_text("no_fencing", free=True) or "",
        watchdog=root.optional_text("watchdog") or "",
        detection=root.optional_duration_ms("detection", f"{DETECTION_MS_MIN}ms", f"{DETECTION_MS_MAX // 1000}s") or 0,
        apply_mail_settings=root.boolean("apply_mail_settings", False),
        test_mail_to=root.optional_text("test_mail_to") or "",
        probe_user=root.optional_text("probe_user") or "",
        probe_address=root.optional_text("probe_address") or "",
        probe_password_file=root.optional_text("probe_password_file") or "",
        start=root.boolean("start", True),
        wait_for_witness=root.boolean("wait_for_witness", True) if root.has("wait_for_witness") else None,
        token_file=root.optional_text("token_file") or "",
        provider=_read_provider(root.table("provider")) if root.has("provider") else {},
    )
    root.report_unknown_keys()
    return answers


def _read_provider(section: TomlSection) -> dict[str, str]:
    parameters = {"provider": section.text("name")}
    parameters["servers"] = section.joined_text("servers", " ")
    parameters |= {key: section.optional_text(key) or "" for key in ("credentials_file", *COMMAND_PARAMETERS)}
    if isinstance(section.peek("check_interval_s"), str):
        parameters["check_interval_s"] = str(section.duration_ms("check_interval_s", "5m", "10s", "1d") // 1000)
    elif section.has("check_interval_s"):
        parameters["check_interval_s"] = str(section.integer("check_interval_s", 300, 10, 86_400))
    file = parameters["credentials_file"]
    if file and str(Path(file).parent) != SECRETS:
        section.add_problem("credentials_file", f"must be the path of a file in {SECRETS}")
    section.report_unknown_keys()
    return {key: value for key, value in parameters.items() if value}


def _read_node(section: TomlSection) -> NodeAnswers:
    address = section.text("address")
    if address and parse_ip(address) is None:
        section.add_problem("address", f"{address!r} is not an IP address; example: 10.0.0.11")
    node = NodeAnswers(
        address=str(parse_ip(address) or ""),
        witness=section.boolean("witness", False),
        device=section.optional_path("device") or "",
        meta_device=section.optional_path("meta_device") or "",
        consents=tuple(key for key in CONSENT_KEYS if section.boolean(key, False)),
        site=section.optional_name("site"),
        public_address=standard_addresses(section.joined_text("public_address", " ")),
    )
    section.report_unknown_keys()
    return node


def _read_fence(name: str, section: TomlSection) -> FenceAnswers:
    targets = section.string_or_list_table("targets")
    fence = FenceAnswers(
        name=name,
        agent=section.text("agent"),
        targets={node: (plugs,) if isinstance(plugs, str) else plugs for node, plugs in targets.items()},
        parameters=section.parameters("parameters", FENCE_FORMS),
        secrets=section.parameters("secret_files"),
        together=section.optional_name("together"),
        never_suspended=section.boolean("never_suspended", False),
        kind=read_device_kind(section),
    )
    for key in filter(looks_secret, fence.parameters):
        section.add_problem("parameters", f"{key} is a secret; put it into a file, and name that in secret_files")
    # Leave the invalid path out of the message, because the user may have entered the password itself.
    for key in (key for key, file in fence.secrets.items() if path_problem(file)):
        section.add_problem("secret_files", f"{key} must be the full path of a file that has the secret in it")
    section.report_unknown_keys()
    return fence


def _check_nodes(answers: AnswerFile, problems: ProblemCollector) -> None:
    for key, name in (("first", answers.first), ("node", answers.node)):
        if name and name not in answers.nodes:
            problems.add((key,), f"there is no [nodes.{name}]{did_you_mean_hint(name, tuple(answers.nodes))}")
        elif key == "first" and name and answers.nodes[name].witness:
            problems.add((key,), f"{name} is the witness; init runs on a mail server")
    owners: dict[str, str] = {}
    for name, node in answers.nodes.items():
        if node.address and owners.setdefault(node.address, name) != name:
            problems.add(("nodes", name, "address"), f"is also the address of {owners[node.address]}")
        for key in (key for key in ("device", "meta_device") if getattr(node, key)):
            if node.witness or not answers.drbd:
                problems.add(("nodes", name, key), "only a mail server with drbd = true has a disk of its own")
        if node.witness:
            for key in node.consents:
                problems.add(("nodes", name, key), "a witness has no mail and no disk")
        if answers.drbd and not node.witness and not answers.node_disks(name)[0]:
            problems.add(("nodes", name, "device"), "is missing: DRBD needs a disk on each mail server")


def _check_values(answers: AnswerFile, problems: ProblemCollector) -> None:
    try:
        parse_floating_addresses(" ".join(answers.vip))
    except ValueError as error:
        problems.add(("vip",), str(error))
    try:
        new_tunnel.parse_network(answers.tunnel_network or new_tunnel.DEFAULT_NETWORK)
    except SetupError as error:
        problems.add(("tunnel_network",), error.reason)
    for kind in (kind for kind in answers.database if kind.partition(":")[0] not in TITLES):
        problems.add(("database",), f"hamail replicates {' and '.join(TITLES)}, not {kind!r}")
    if answers.watchdog not in ("", NO_WATCHDOG) and path_problem(answers.watchdog):
        problems.add(("watchdog",), f'is {answers.watchdog!r}; expected a path like "/dev/watchdog", or "none"')
    if not re.match(RECIPIENT_PATTERN, answers.test_mail_to):
        problems.add(("test_mail_to",), f"{answers.test_mail_to!r} is neither a mail address nor a user name")
    # Leave an invalid path out of the message, because the user may have entered the secret itself.
    for key, secret in (("token_file", "token"), ("probe_password_file", "password")):
        if getattr(answers, key) and path_problem(getattr(answers, key)):
            problems.add((key,), f"must be the full path of a file that has the {secret} in it")
    if answers.drbd and len(answers.addresses(witness=False)) > 2:
        problems.add(("drbd",), "DRBD mirrors a disk between exactly two mail servers")
    if answers.meta_device and not answers.drbd:
        problems.add(("meta_device",), "is only used with drbd = true")
    if answers.provider and len(answers.vip) > 1:
        problems.add(("vip",), "with [provider], give one address; add the others later with hamailctl config apply")
    if answers.no_fencing and answers.fencing:
        problems.add(("no_fencing",), f"contradicts [fencing.{answers.fencing[0].name}]; remove one of them")
    if not answers.start and (answers.database or answers.wait_for_witness):
        problems.add(("start",), f"must be true with {'database' if answers.database else 'wait_for_witness'}")


def _check_probe_account(answers: AnswerFile, problems: ProblemCollector) -> None:
    given = [key for key in PROBE_KEYS if getattr(answers, key)]
    if given and (missing := [key for key in ("probe_user", "probe_password_file") if key not in given]):
        problems.add((given[0],), f"needs {' and '.join(missing)} too")
    for key, check in (("probe_user", probe_account.validate_user), ("probe_address", probe_account.validate_address)):
        try:
            if key in given:
                check(getattr(answers, key))
        except SetupError as error:
            problems.add((key,), error.reason)


def _check_complete(answers: AnswerFile, keys: set[str], problems: ProblemCollector) -> None:
    if "nodes" in keys and len(answers.addresses(witness=False)) < 2:
        problems.add(("nodes",), "two mail servers are needed, each as [nodes.NAME] with its address")
    if "nodes" in keys and not answers.addresses(witness=True):
        problems.add(("nodes",), "a witness is needed: a third [nodes.NAME] with witness = true")
    servers = answers.addresses(witness=False)
    if not answers.vip and any(answers.nodes[name].site or answers.nodes[name].public_address for name in servers):
        for key in ("site", "public_address"):
            for name in servers.keys() - answers.values(key):
                problems.add(("nodes", name, key), "is missing: without vip, each mail server needs it")
        for key in (key for key in ("interface", "provider") if getattr(answers, key)):
            problems.add((key,), "is only used with vip")
    elif not answers.vip and ("vip" not in keys or not problems):
        problems.add(("vip",), 'is missing: the floating address, as in vip = "10.0.0.100/24"')
    if len({answers.nodes[name].site for name in servers} - {""}) > 1 and not answers.drbd:
        problems.add(("drbd",), "must be true: servers in two sites cannot share a disk")
    if "device" not in keys and not answers.drbd:
        problems.add(("device",), 'is missing: the disk for mail, as in device = "/dev/disk/by-id/..."')
    if not (answers.fencing or answers.drbd or "no_fencing" in keys):
        problems.add(("fencing",), 'is missing: add a [fencing.NAME], or give a reason in no_fencing = "..."')


def _check_configuration(answers: AnswerFile, problems: ProblemCollector) -> None:
    """Validate the cluster.toml that init would write, and report its problems at the lines of the answer file."""
    draft = Answers(
        cluster=answers.cluster,
        nodes=answers.addresses(witness=False),
        witness=answers.addresses(witness=True),
        provider=ProviderAnswers(parameters=answers.provider) if answers.provider else None,
        vips=answers.vip,
        sites=answers.values("site"),
        public=answers.values("public_address"),
        interface=answers.interface,
        device=answers.node_disks(answers.first)[0],
        mount=answers.mount or "/srv/mail",
        fstype=answers.fstype or "ext4",
        fences=answers.fencing,
        unsafe_reason=answers.no_fencing,
        drbd=answers.drbd,
    )
    translated = _AnswerFileProblemMapper(problems)
    spec = read_cluster(TomlSection(tomllib.loads(cluster_toml(draft)), (), translated))
    if not translated.incomplete:
        rules.check(spec, translated)
        rules.check_new(spec, translated)


class _AnswerFileProblemMapper(ProblemCollector):
    """Receives the errors in a generated cluster.toml, and reports each at the answer file's key that caused it."""

    def __init__(self, problems: ProblemCollector) -> None:
        super().__init__("", KeyLineIndex(""))
        self._to = problems

    def add(self, path: tuple[str, ...], reason: str) -> None:
        if path[:1] == ("groups",) and path[-1] in ("provider", *PROVIDER_PARAMETERS):
            self._to.add(("provider", "name" if path[-1] == "provider" else path[-1]), reason)
            return
        origins = (_ANSWER_KEYS[key] for key in reversed(path) if key in _ANSWER_KEYS)
        self._to.add((next(origins),) if path[:1] == ("groups",) else path, reason)


# `hamailctl init --print-answers` prints this template, which has every key with its default or an example.

TEMPLATE = """\
# Answers for hamailctl init and join. The same file works on all machines, and has no secret in it.
#
#   anywhere:                    hamailctl init --answers FILE --check
#   on the first mail server:    hamailctl init --answers FILE
#   there, while init waits:     hamailctl token create --node n3    (the witness; afterwards for n2)
#   on each of the others:       hamailctl join --answers FILE -     (the token on standard input)

cluster = "mail"
vip = ["10.0.0.100/24"]             # floating addresses, with prefix; a pair in two sites needs none
device = "/dev/disk/by-id/wwn-0x5000c500a1b2c3d4"   # the disk for mail, by a name that never changes
apply_mail_settings = true          # change Postfix and Dovecot, and move the mail folders; the originals are kept

# first = "n1"                      # the only node that may run init; default: the first mail server below
# interface = "eth0"                # for the floating addresses; default: the one in their network
# drbd = false                      # true: each server has its own disk, and DRBD mirrors them; [fencing] is optional
# meta_device = "/dev/vg/meta"      # for DRBD's meta-data; default: the end of the disk
# tunnel = false                    # true: connect the nodes by WireGuard; DRBD between public addresses always gets it
# tunnel_network = "10.74.60.0/24"  # for the addresses in that tunnel; [nodes.NAME] has the real ones
# mount = "/srv/mail"
# fstype = "ext4"                   # default: what is on the disk
# database = ["postgresql"]         # replicate these: "mariadb", "postgresql" or "postgresql:15/main"
# service = ["all"]                 # move these too, such as "rspamd", "roundcube" or "UNIT=FOLDER"; or "none"
# watchdog = "/dev/watchdog"        # or "none"; default: what the first server has
# detection = "5s"                  # how long a node may be silent; default: what suits the machines
# no_fencing = "a test system"      # instead of [fencing.NAME]: why a failover may wait for you
# test_mail_to = "anna@example.org" # who gets the test mail; if set, a failed test is an error
# probe_user = "hamail-test"        # login name of a mailbox that exists only for hamail's regular checks
# probe_address = "hamail-test@example.org"     # its mail address; without it, only logins are checked
# probe_password_file = "/root/test.password"   # on the first server; join gets a copy from there
# start = true                      # false: write everything, start nothing
# wait_for_witness = false          # mail is then down until another node joins; default: true if mail is running
# token_file = "/root/hamail.token" # join reads its token here instead of from standard input
# node = "n3"                       # which node this machine is; default: the one with its address
# template = "mail-pair"            # what to set up; there is no other yet

[nodes.n1]
address = "10.0.0.11"
# site = "berlin"                   # its data centre; give it for every node, or for none
# public_address = "192.0.2.10"     # without vip: where the Internet reaches it; IPv4, IPv6, or both with a space
# device = "/dev/vg/mail"           # with DRBD: this server's own disk, if the name differs from `device` above
# meta_device = "/dev/vg/meta"
# Steps that change a disk or put data aside are only taken on a node that has their key:
# prepare_storage = false           # init: make the mail folders on an empty disk; with DRBD, format a blank one
# shrink = false                    # init: shrink the file system a little for DRBD's meta-data

[nodes.n2]
address = "10.0.0.12"
# overwrite_device = false          # join: give the disk to DRBD even if it has data, which is lost
# set_mail_aside = false            # join: even if this server has mail of its own; it is kept, unused
# set_databases_aside = false       # join: even if this server has databases of its own; they are kept, unused

[nodes.n3]
address = "10.0.0.13"
witness = true                      # only votes

[fencing.pdu]
agent = "fence_apc"
targets = { n1 = "1", n2 = "2" }    # node = its outlet; if two outlets feed it: n1 = ["1", "3"]
parameters = { ip = "10.0.0.250", username = "hamail", ssh = true }
secret_files = { password = "/root/pdu.password" }  # on the first server; join gets a copy from there
# together = "power-supplies"       # a node is off when all devices with this name have cut it
# kind = "power-strip"              # or "management-board" or "hypervisor", if hamail does not know the agent
# never_suspended = false           # true: nobody suspends, hibernates or saves these virtual machines

# At a hosting provider, with one address in `vip` and with `interface`
# (/usr/share/doc/hamail/docs/06-addresses-and-sites.md):
# [provider]
# name = "hetzner-cloud"            # or "hetzner-robot", "ovh", or "command" with move_command and the like
# servers = "n1=4711 n2=4712"       # what the provider calls each mail server
# credentials_file = "/etc/hamail/secrets/provider"   # put it there on the first server; join gets a copy
"""
