"""Answers one SSH request of a joining machine on the first server.

sshd runs this as the forced command of a token's key. The arguments are the token's ID, its kind and its nodes.
"""

import sys

from hamail.admin.node_provisioning import CA_FOLDER, ETC
from hamail.admin.procedure.long_timeouts import machine_with_long_timeouts
from hamail.admin.setup.building.gate import Gate
from hamail.admin.setup.ca_node import CaNode
from hamail.admin.ssh import single
from hamail.api.client import ControlClient
from hamail.pki.enrolment.tokens import TokenStore


def main(token_id: str, kind: str, *nodes: str) -> None:
    ca = CaNode(folder=CA_FOLDER, cluster_file=ETC / "cluster.toml", node_file=ETC / "node.toml", tokens=TokenStore())
    gate = Gate(machine_with_long_timeouts(), ControlClient(), ca, token_id, kind, nodes)
    single.serve_once(lambda _: gate.handlers())


if __name__ == "__main__":
    main(*sys.argv[1:])
