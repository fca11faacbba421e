"""What hamaild asks its executor to do with a copy, and the answer. A request and a notice of `actions`."""

from enum import StrEnum

from hamail.model.copy_reports import CopyReport, CopyTerms
from hamail.model.ids import Epoch, GroupName, ResourceName
from hamail.model.request import Notice, Request


class CopyJob(StrEnum):
    """The agent's action of this name."""

    MONITOR = "monitor"
    REPLICATE = "replicate"
    START = "start"
    STOP = "stop"
    SEED = "seed"


class TendCopy(Request, frozen=True, kw_only=True, tag="tend_copy"):
    """Ends with `CopySeen`. Jobs for one resource are done in the order in which they were asked for.

    `epoch`: under which the group is held here; 0: it is not, and the job gives way if the group is started.
    """

    group: GroupName
    resource: ResourceName
    job: CopyJob
    epoch: Epoch
    terms: CopyTerms


class CopySeen(Notice, frozen=True, kw_only=True, tag="copy_seen"):
    """`problem`: why the job was not done, or perhaps only in part. `report` None: nothing could be found out."""

    id: int  # of the request
    report: CopyReport | None = None
    problem: str = ""
