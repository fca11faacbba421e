"""`hamailctl pki revoke` revokes all certificates of a node, and lets the other nodes know. That ends its sync too."""

import os
from contextlib import suppress

from msgspec import Struct

from hamail.admin import certificate_renewal
from hamail.admin.certificate_renewal import CertificateFolder
from hamail.admin.certificates.exposed_secrets import secrets_to_change
from hamail.admin.certificates.node_list import NodeListUpdate
from hamail.admin.certificates.renew import load_own_settings
from hamail.admin.node_provisioning import FileLayout
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.setup.building import access
from hamail.admin.setup.ca_node import CaNode, require_node, state_if_nodes_changed, token_clock_ns
from hamail.admin.sync import peers
from hamail.api.client import ControlClient, ControlError
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.preflight import Preflight, PreflightCheck, PreflightVerdict
from hamail.core.model.reason import reason
from hamail.core.model.state import Phase
from hamail.core.model.status import Status
from hamail.core.orders.preflight_checks import make_check
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.issuer import AuditLog
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

# A revocation takes time to spread: hamaild reads it from ca.pem, which it checks every 2 s, and then tells its peers.
CUT_OFF_TIMEOUT_S = 20.0
POLL_S = 0.5


class RevocationDocument(Struct, frozen=True, kw_only=True):
    """The result of `hamailctl pki revoke`."""

    node: NodeName
    reason: str
    at: str
    # True if a majority of the nodes had lost contact with the revoked node before the command's wait timed out.
    cut_off: bool
    secrets_to_change: tuple[str, ...] = ()  # What the node has had, and only the administrator can change.


def check_revocation(cluster: ControlClient, ca: CaNode, node: NodeName) -> Preflight:
    """Return what the revocation would do to the cluster. Raises SetupError if the node cannot be revoked here."""
    ca.require_ca("so no node can be revoked here")
    state = state_if_nodes_changed(cluster)
    require_node(state.spec if state else ca.load_spec(), node)
    if node == ca.own_name():
        raise SetupError(
            f"{node} has the certificate authority, and cannot revoke itself",
            "If its key was copied: hamailctl pki rotate, then hamailctl pki rotate --ca. "
            "The copy stops working with\n"
            "the old CA. If the machine was stolen, so was the CA: "
            "see /usr/share/doc/hamail/docs/reference/security.md",
        )
    try:
        checks = revocation_checks(cluster.status(), node)
    except ControlError as error:
        cause = reason("check.revoke_unknown", node=node, error=error.reason)
        checks = [make_check("cluster", PreflightVerdict.WARNING, cause, reason("advice.make_sure_idle"))]
    warnings = [f"{check.reason}: {check.next_step}" for check in checks if check.verdict is PreflightVerdict.WARNING]
    return Preflight(order="revocation", node=node, checks=tuple(checks), warnings=tuple(warnings))


def revocation_checks(status: Status, node: NodeName) -> list[PreflightCheck]:
    """Check how revoking the node would affect the running groups and the majority."""
    checks = []
    for group in status.groups:
        if group.owner == node and group.phase is not Phase.IDLE:
            cause = reason("check.revoke_owner", node=node, group=group.name)
            advice = reason("advice.move_first", group=group.name)
            checks.append(make_check(group.name, PreflightVerdict.WARNING, cause, advice))
        elif any(candidate.node == node and candidate.eligible for candidate in group.candidates):
            cause = reason("check.revoke_spare", group=group.name, owner=group.owner, node=node)
            checks.append(make_check(group.name, PreflightVerdict.NOTE, cause))
    remaining = [view.name for view in status.nodes if view.alive and view.name != node]
    if 2 * len(remaining) <= len(status.nodes):
        cause = reason("check.revoke_loses_majority", node=node, left=len(remaining), total=len(status.nodes))
        checks.append(make_check("majority", PreflightVerdict.WARNING, cause, reason("advice.bring_node_back")))
    else:
        cause = reason("check.revoke_keeps_majority", nodes=tuple(remaining))
        checks.append(make_check("majority", PreflightVerdict.GOOD, cause))
    if not status.quorum:
        cause = reason("check.revoke_stale_view", here=status.node, node=node)
        checks.append(make_check("view", PreflightVerdict.WARNING, cause, reason("advice.ask_others")))
    return checks


class RevokeNode(Procedure[RevocationDocument]):
    """The procedure of `hamailctl pki revoke`.

    It asks for no confirmation, because the command has already shown the result of `check_revocation` and asked.
    """

    name = "pki revoke"

    def __init__(self, context: Context, ca: CaNode, node: NodeName, why: str, *, force: bool) -> None:
        super().__init__(context)
        self._ca = ca
        self._node = node
        self._why = why
        self._force = force
        self._is_cut_off = False

    @property
    def command(self) -> str:
        words = [self._node, "--reason", self._why]
        if self._force:
            words.append("--force")
        return f"{super().command} {shell_words(*words)}"

    @property
    def lock_name(self) -> str:
        return ""  # The CA has its own lock, and a revocation must not wait for other work.

    def check(self) -> Plan:
        warnings = check_revocation(self.cluster, self._ca, self._node).warnings
        if warnings and not self._force:
            raise SetupError(f"{self._node} is not revoked", "To do it anyway, add --force", warnings)
        self._spec = self._current_spec()
        steps = [
            *NodeListUpdate(self, self._ca).steps(),
            Step("Revoking the certificates", self._revoke),
            Step("Passing the revocation to the nodes", self._publish),
            Step("Removing its SSH keys from this node", self._remove_ssh_keys),
            Step(f"Waiting until {self._node} is cut off", self._wait_until_cut_off, changes=False),
        ]
        return Plan(steps=steps)

    def _current_spec(self) -> ClusterSpec:
        """Return the cluster's running configuration if it contains the node, and otherwise cluster.toml.

        cluster.toml may lack the backups and channels that were added since the set-up.
        """
        with suppress(ControlError):
            spec = self.cluster.state().spec
            if self._node in spec.nodes:
                return spec
        return self._ca.load_spec()

    def _revoke(self) -> None:
        # Invalidate the node's used tokens too, because a replayed join request would yield a valid certificate.
        self._ca.tokens.invalidate_for_node(self._node, token_clock_ns())
        self._revocation = CaStore(self._ca.folder).revoke(self._node, self._why)
        user = os.environ.get("SUDO_USER", "root")
        try:
            AuditLog(self._ca.folder).append("revoked", node=self._node, reason=self._why, by=user)
        except OSError as error:
            self.console.warn(f"The issuer's audit log could not be written: {error.strerror}")

    def _publish(self) -> None:
        """Write the revocation to the local `ca.pem`, from which hamaild passes it to all nodes."""
        settings = load_own_settings(self._ca.node_file)
        own = CertificateFolder(settings.certificates, FileLayout().group_id)
        try:
            certificate_renewal.renew(own, self._ca.load_spec(), settings.node, force=False)
        except SetupError as error:
            problem = f"the certificates of {self._node} are revoked, but no node knows it yet: {error}"
            raise SetupError(problem, "Run hamailctl pki renew here, then on each other node") from error

    def _remove_ssh_keys(self) -> None:
        """Remove the revoked node's SSH keys from this machine.

        The other mail servers remove them with the next sync request that they send or receive.
        """
        access.withdraw_keys(self.machine, except_for=self._ca.open_tokens())
        peers.end_revoked_trust(self.machine, {self._node: self._revocation.below})

    def _wait_until_cut_off(self) -> None:
        def has_lost_contact() -> bool:
            return any(view.name == self._node and view.suspected for view in self.cluster.status().nodes)

        try:
            self._is_cut_off = wait_until(has_lost_contact, CUT_OFF_TIMEOUT_S, POLL_S)
        except ControlError:
            self._is_cut_off = False

    def result(self) -> RevocationDocument:
        return RevocationDocument(
            node=self._node,
            reason=self._why,
            at=self._revocation.at,
            cut_off=self._is_cut_off,
            secrets_to_change=secrets_to_change(self.machine, self._spec, self._node),
        )
