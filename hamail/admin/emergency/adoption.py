"""`hamailctl node reset --adopt` ends the standstill after a majority of the nodes has lost its state files (ADR 14).

Those nodes adopt the log of the nodes that still have it. hamaild makes all checks, in `daemon/node_reset.py`. This
procedure asks for confirmation, waits until all leases have ended, and then waits until this node votes again.
"""

import time

from hamail.admin.emergency.reset import ResetResult
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.api.client import RequestRefused, SurelyNotDone
from hamail.core.model.node_reset import ADOPTION_MS, ADOPTION_PATH, AdoptionPlan, AdoptionRequest, is_rejoining
from hamail.system.waiting import wait_until

RESULT_LIMIT_S = ADOPTION_MS / 1000 + 5


class AdoptLog(Procedure[ResetResult]):
    name = "node reset --adopt"

    _plan: AdoptionPlan

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._may_have_begun = False

    def check(self) -> Plan:
        self._plan = self.cluster.post(ADOPTION_PATH, AdoptionRequest(action="look"), AdoptionPlan)
        survivors = " and ".join(self._plan.survivors)
        rejoining = " and ".join(self._plan.rejoining)
        warnings = [f"If {survivors} was off or cut off while the others went on, their later decisions are lost."]
        if self._plan.has_copies:
            warnings.append(
                f"The copies of the mail on {rejoining} count as old, and are overwritten from a current one. If a "
                f"server has accepted mail while {survivors} was away, answer no, and see: "
                "/usr/share/doc/hamail/docs/reference/recovery.md"
            )
        return Plan(
            steps=[
                Step("Waiting until all leases have ended", self._wait_out_leases, changes=False),
                Step("Adopting the log", self._adopt),
            ],
            actions=[f"{rejoining} take the log of {survivors}, and vote again. The cluster then goes on as usual."],
            warnings=warnings,
            question=f"Continue with the log of {survivors}?",
        )

    def undo(self) -> bool:
        return not self._may_have_begun

    def result(self) -> ResetResult:
        return ResetResult(node=self._plan.node, votes=True)

    def _wait_out_leases(self) -> None:
        """Sleep until every lease has ended.

        No lease is renewed without a majority. So the leases that the lost state files had recorded end meanwhile too.
        """
        time.sleep(self._plan.wait_ms / 1000)

    def _adopt(self) -> None:
        request = AdoptionRequest(action="begin", survivors=self._plan.survivors)
        self._may_have_begun = True
        try:
            self.cluster.post(ADOPTION_PATH, request, AdoptionPlan)
        except (RequestRefused, SurelyNotDone):
            self._may_have_begun = False
            raise
        if not wait_until(self._votes, RESULT_LIMIT_S):
            hint = "Check the links between the nodes. If this node was restored, first run: hamailctl node reset"
            raise CommandFailed(ExitCode.FAILED, "no coordinator was elected", hint)

    def _votes(self) -> bool:
        status = self.cluster.status()
        return status.quorum and status.own_node is not None and not is_rejoining(status.own_node.cause)
