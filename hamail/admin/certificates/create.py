"""`hamailctl pki create` makes the CA and all certificates of a cluster that is set up by hand.

While it works, a link in the CA's folder points to the folder for the certificates. A CA with that link has never been
handed out, so the next run may replace it. No other CA is ever touched.
"""

import os
from pathlib import Path

from hamail.admin.node_provisioning import FileLayout
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.setup.ca_node import CaNode
from hamail.admin.setup.init import CERTIFICATE_DAYS
from hamail.core.model.base import NodeName
from hamail.pki.authority import PkiError, issue, make_folder
from hamail.pki.ca_store import CaStore
from hamail.services.base.file_transaction import remove
from hamail.system.disk import RealDisk
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

UNFINISHED_LINK = ".unfinished"  # The link in the CA's folder that marks an unfinished run.


class CreateCertificates(Procedure[dict[NodeName, Path]]):
    """The procedure of `hamailctl pki create`. Its result is the folder of each node, below `out`."""

    name = "pki create"

    def __init__(self, context: Context, ca: CaNode, layout: FileLayout, out: Path) -> None:
        super().__init__(context)
        self._ca = ca
        self._layout = layout
        self._out = out.absolute()
        self._link = ca.folder / UNFINISHED_LINK
        self._has_created_output_folder = False

    @property
    def command(self) -> str:
        return f"{super().command} {shell_words(self._out)}"

    def check(self) -> Plan:
        self.spec = self._ca.load_spec()
        # The link exists only if an earlier run was interrupted.
        self._is_repeated = self._link.is_symlink()
        if self._layout.certificate.exists():
            raise SetupError("this machine already has a certificate", "To see it: hamailctl pki status")
        if any(self._ca.folder.glob("*")) and not self._is_repeated:
            hint = "If no node uses its certificates yet, you can remove that folder and start again"
            raise SetupError(f"this machine already has a CA in {self._ca.folder}", hint)
        self._require_new_folder()
        return Plan(
            steps=[
                Step("Creating the CA", self._create_ca),
                Step("Issuing the certificates", self._issue_certificates),
                Step("Completing the CA", self._complete),
            ],
            actions=[
                f"create a CA in {self._ca.folder}",
                f"write the keys and certificates of all nodes to {self._out}",
            ],
        )

    def _require_new_folder(self) -> None:
        """Raise SetupError unless the output folder is new or left by an interrupted run, and outside hamail's keys."""
        for key_folder in (self._ca.folder, self._layout.certificate.parent):
            if self._out.resolve().is_relative_to(key_folder.resolve()):
                raise SetupError(
                    f"hamail keeps its own keys in {key_folder}", "Name a new folder elsewhere, such as /root/pki"
                )
        hint = "Name a new folder inside one that exists"
        is_ours = self._is_repeated and self._link.readlink() == self._out
        if os.path.lexists(self._out) and not is_ours:
            raise SetupError(f"{self._out} exists already", hint)
        if not self._out.parent.is_dir():
            raise SetupError(f"there is no folder {self._out.parent}", hint)

    def _create_ca(self) -> None:
        make_folder(self._ca.folder)
        self._remove_ca()
        if not self._link.is_symlink() or self._link.readlink() != self._out:
            self._link.unlink(missing_ok=True)
            self._link.symlink_to(self._out)
        RealDisk().sync_directory(self._ca.folder)
        CaStore(self._ca.folder).create(self.spec.name)

    def _remove_ca(self) -> None:
        for path in sorted(self._ca.folder.glob("*")):
            if path != self._link:
                remove(path)

    def _issue_certificates(self) -> None:
        if not self._is_repeated or not self._out.exists():
            self._out.mkdir(mode=0o700)
            self._has_created_output_folder = True
        ca_store = CaStore(self._ca.folder)
        # `certifies` is the name of the subfolder with the CA that issues certificates.
        authority = self._ca.folder / ca_store.state.certifies
        for node, folder in self.result().items():
            try:
                issue(authority, self.spec.name, node, folder, days=CERTIFICATE_DAYS, replace=True)
            except PkiError as error:
                raise SetupError(str(error)) from error
            ca_store.record_joined(node)  # A later join with this name then counts as a node that has lost its state.

    def _complete(self) -> None:
        self._link.unlink()
        RealDisk().sync_directory(self._ca.folder)

    def undo(self) -> bool:
        if self._is_repeated:
            return False
        if self._has_created_output_folder:
            remove(self._out)
        self._remove_ca()
        remove(self._ca.folder)
        return True

    def result(self) -> dict[NodeName, Path]:
        return {node: self._out / node for node in self.spec.nodes}
