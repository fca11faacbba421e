"""What an executor writes down for its successor in the same boot."""

from msgspec import Struct, field

from hamail.model.copy_reports import CopyTerms
from hamail.model.ids import Epoch, GroupName
from hamail.model.spec import GroupSpec


class Held(Struct, frozen=True, kw_only=True):
    spec: GroupSpec
    epoch: Epoch


class KnownCopy(Struct, frozen=True, kw_only=True):
    """A copy that may run here. `spec` has that one resource."""

    spec: GroupSpec
    terms: CopyTerms


class Page(Struct, frozen=True, kw_only=True):
    """`reset_pending`: why the watchdog must not be fed any more in this boot; "" while it may be."""

    boot_id: str
    boot: str = ""  # a name for this boot that a container does not share with its host
    cluster: str = ""
    groups: tuple[Held, ...] = ()
    epochs: dict[GroupName, Epoch] = {}  # the newest that was held, or said to be stopped: never to be started again
    copies: tuple[KnownCopy, ...] = ()
    maintenance: bool = False
    reset_pending: str = field(default="", name="doomed")
