"""`token create` for a node that has been replaced, so that the CA has to follow the list of nodes first."""

from types import SimpleNamespace

from msgspec.structs import replace

from hamail.admin.setup.ca_node import CaNode, token_clock_ns
from hamail.admin.setup.create_token import CreateToken
from hamail.config.cluster import parse_cluster
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.tokens import TokenStore, decode_token
from tests.unit.admin.setup.kit import make_bench
from tests.unit.admin.setup.migration_kit import write
from tests.unit.pki.enrol_kit import CLUSTER, MINUTE_NS
from tests.unit.procedures.kit import Scene, files_in

OLD_SOURCE = CLUSTER % "/etc/hamail/secrets"
NEW_SOURCE = OLD_SOURCE.replace("10.0.0.12", "10.0.0.22")


class TokenForAReplacedNode(Scene):
    procedure = CreateToken
    node = "n2"

    def __init__(self, folder, patch):
        self.folder = folder
        self.machine = make_bench(folder)
        etc = folder / "etc/hamail"
        write(etc / "cluster.toml", OLD_SOURCE)
        write(etc / "node.toml", 'node = "n1"\n')
        self.ca = CaNode(
            folder=folder / "ca",
            cluster_file=etc / "cluster.toml",
            node_file=etc / "node.toml",
            tokens=TokenStore(folder / "tokens"),
        )
        CaStore(self.ca.folder).create("mail")
        now_ns = token_clock_ns()
        self.old_token, _ = self.ca.tokens.open(
            node="n2", witness=False, expires_ns=now_ns + 60 * MINUTE_NS, now_ns=now_ns
        )
        self.state = SimpleNamespace(
            spec=replace(parse_cluster(NEW_SOURCE, "the test"), non_voters=("n2",)),
            roster=SimpleNamespace(changed=True, retired={"n2": 7}),
            config=SimpleNamespace(revision=2, source=NEW_SOURCE),
        )
        self.cluster = SimpleNamespace(state=lambda: self.state, config=lambda: self.state)

    def make(self, context):
        self.last_run = CreateToken(context, self.ca, node=self.node, witness=False, valid_ms=3_600_000)
        return self.last_run

    def snapshot(self):
        return files_in(self.folder, ignoring=("dev",))

    def verify(self):
        token = decode_token(self.last_run.result().text)
        assert self.ca.tokens.authenticate(token.id.hex(), token.secret.hex(), token_clock_ns()).node == "n2"
        assert self.old_token.hex() not in [found.id for found in self.ca.open_tokens()]
        assert CaStore(self.ca.folder).state.revoked["n2"].below >= 7
        assert self.ca.cluster_file.read_text() == NEW_SOURCE
