"""A lab with a mail server in containers, and a bare machine that becomes its far server."""

from typing import Any

from tests.lab.lab import NEWCOMER, Lab
from tests.lab.node import Node

FAR = NEWCOMER


class LabWithFarServer(Lab):
    """The far server has a disk at `far_disk`, because Docker's layers cannot stand on a node's own overlay."""

    far_disk = "/srv/mail"

    def up(self, **options: Any) -> None:
        def furnish(node: Node) -> None:
            options["furnish"](node)
            if node.name == FAR:
                (node.folder / "data").mkdir()
                with (node.folder / "options").open("a") as file:
                    file.write(f"\n--bind={node.folder}/data:{self.far_disk}")

        super().up(**options | {"furnish": furnish, "newcomer": True, "bare": (*options["bare"], FAR)})
