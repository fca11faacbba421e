"""Decides on the first server what the holder of a token's SSH key gets.

A joining machine uses that key to copy this server's settings. It begins with the "printed" token, which the
administrator has pasted and others may have seen. With its first request for secrets, it exchanges that for a "private"
token.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from hamail.admin.revoked_nodes import Revocations
from hamail.admin.setup.building import access
from hamail.admin.setup.building.messages import DESCRIBE, ENABLE_SYNC, TAKE, Blueprint, BuildRequest, Contents
from hamail.admin.setup.building.source_server import SourceServer, source_for, syncs_automatically
from hamail.admin.setup.ca_node import CaNode
from hamail.admin.ssh import peers as ssh_peers
from hamail.admin.ssh.single import Handler, Outcome
from hamail.admin.sync import admission, peers
from hamail.admin.sync import messages as sync_messages
from hamail.admin.sync.server import Server
from hamail.admin.twin import original as twin
from hamail.admin.twin.messages import Question
from hamail.api.client import ControlClient
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.issuer import AuditLog
from hamail.pki.enrolment.tokens import OpenToken
from hamail.pki.revocation_verifier import merge_revocations
from hamail.services.base.setup_host import Machine
from hamail.system import locks
from hamail.system.errors import SetupError

BUILD_MS = 4 * 3_600_000  # How long a machine may take from the copy of the settings to the end of its join.
LOCK_WAIT_S = 60


@dataclass(frozen=True)
class Gate:
    """Answers the requests of a joining machine, as far as its token allows.

    The last three fields come from root's authorized_keys, which neither the issuer nor hamaild can change.
    """

    machine: Machine
    cluster: ControlClient
    ca: CaNode
    token_id: str
    kind: str  # `access.PRINTED` or `access.PRIVATE`.
    nodes: Sequence[str]  # The nodes for which the token is valid.

    def handlers(self) -> list[Handler]:
        return [
            DESCRIBE.answered_by(self.describe),
            TAKE.answered_by(self.take),
            ENABLE_SYNC.answered_by(self.enable_sync),
            *twin.twin_handlers(self._original_for_builder, admit_to_look=self._original_for_holder),
        ]

    def _open_token(self, node: str) -> OpenToken:
        token = next((token for token in self.ca.open_tokens() if token.id == self.token_id), None)
        if token is None:
            raise SetupError("this token is not open: it has expired, was closed, or was made before a restart")
        # A token that names no node must not replace one that has joined.
        if node not in self.nodes or (not token.node and self.ca.has_joined(node)):
            raise SetupError(f"this token is not for {node}")
        return token

    def _unused_token(self, node: str) -> OpenToken:
        token = self._open_token(node)
        if token.used_by:
            refusal = token.refusal_as_used()
            raise SetupError(f"{refusal.reason}. {refusal.hint}")  # An answer has no field for a hint.
        return token

    def _original(self, node: str) -> SourceServer:
        return source_for(self.machine, self.cluster, self.ca.own_name(), node)

    def _original_for_holder(self, question: Question) -> twin.Original:
        """Return what answers the requests of `admin.twin`, for anyone whose token is still unused."""
        self._unused_token(question.node)
        return twin.Original(self.machine, Server(self.ca.own_name(), self.cluster), question.node)

    def _original_for_builder(self, question: Question) -> twin.Original:
        """Like `_original_for_holder`, but refuse a printed token.

        Only the machine that has taken the settings gets further files.
        """
        if self.kind != access.PRIVATE:
            raise SetupError("the settings must be fetched first")
        return self._original_for_holder(question)

    def describe(self, request: BuildRequest) -> Blueprint:
        self._unused_token(request.node)
        return self._original(request.node).blueprint()

    def take(self, request: BuildRequest) -> Contents:
        """Hand out the settings and secrets, and exchange a printed token for a private one.

        Only the first machine to ask gets them. If that is a thief, the real machine is refused, which reveals the
        theft.
        """
        node = request.node
        self._unused_token(node)
        contents = self._original(node).contents()
        with locks.locked(peers.state_folder(self.machine) / "join.lock", wait_s=LOCK_WAIT_S):
            token = self._unused_token(node)
            AuditLog(self.ca.folder).append("settings handed out", node=node, token=token.id)
            if self.kind == access.PRIVATE:  # The exchange has happened already, and the build is being repeated.
                return contents
            self.ca.tokens.use(token, node, "the settings")
            private = self.ca.create_token(
                self.machine,
                self.ca.load_spec(),
                self.ca.own_name(),
                node=node,
                witness=False,
                valid_ms=BUILD_MS,
                kind=access.PRIVATE,
                replaces=token.id,
            )
        return replace(contents, token=private)

    def _revocations(self) -> Revocations:
        """Return the revocations that either the CA or the cluster knows.

        The CA may have revoked the newcomer's predecessor so recently that hamaild has not heard of it.
        """
        by_ca = {node: revoked.below for node, revoked in CaStore(self.ca.folder).state.revoked.items()}
        return merge_revocations([by_ca, admission.revocations_of(self.machine, self.cluster)])

    def enable_sync(self, request: BuildRequest) -> Outcome:
        node = request.node
        token = self._open_token(node)
        newcomer = peers.find_introduction(request.introduction)
        has_joined_with_token = self.kind == access.PRIVATE and token.used_by == node
        if not has_joined_with_token or newcomer is None or newcomer.node != node:
            raise SetupError("sync is set up only with the server that this token has built, once it has joined")
        AuditLog(self.ca.folder).append("sync set up", node=node, token=token.id)
        is_automatic = syncs_automatically(self.machine)
        # Set the timer before `trust`. Once a peer is trusted, a disabled timer means that sync is run only by hand.
        peers.set_triggers(self.machine, automatic=is_automatic)
        peers.trust(self.machine, newcomer, self._revocations())
        require_sync_login(node, self.ca.load_spec().nodes[node].address)
        self.ca.tokens.close(token.id)
        access.withdraw_keys(
            self.machine, except_for=[open_token for open_token in self.ca.open_tokens() if open_token.node != node]
        )
        return Outcome()


def require_sync_login(node: str, address: str) -> None:
    """Raise HamailError unless that server admits this one's key for sync. The request asks for nothing."""
    request = sync_messages.SYNC.encode(sync_messages.SyncRequest(action="read", groups=[]))
    try:
        ssh_peers.send(node, address, request)
    except SetupError as error:
        raise SetupError(f"sync cannot log in on {node}: {error.reason}") from None
