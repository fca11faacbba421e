"""A cluster of two mail servers that carries out each command at once, for the scenes of storage and databases."""

from types import SimpleNamespace

from msgspec.structs import replace

from hamail.api.client import RequestRefused
from hamail.api.messages import ConfigCheck, OrderResult
from hamail.config.cluster import parse_cluster
from hamail.core.model import api_requests
from hamail.core.model.reason import reason
from hamail.core.model.state import CopyRecord, Phase, TimedSetting
from hamail.core.wording import render_reason
from tests.unit.api.fake import FakeBackend
from tests.unit.procedures.kit import in_another_process, kill_point


class SmallCluster:
    """The group mail is active on n1. `failures` maps a type of request to the error that it raises once."""

    def __init__(self, source, node="n1"):
        self.backend = FakeBackend()
        self.backend.node = node
        self.orders = []
        self.failures = {}
        self.problems = lambda: ()
        self.refusals = ()
        self.effects = ()
        self.on_start = lambda: None
        self._configure(source)

    @property
    def group(self):
        return self.state().group("mail")

    def change(self, **changes):
        self.backend.st = replace(self.backend.st, **changes)

    def change_group(self, **changes):
        self.change(groups={"mail": replace(self.group, **changes)})

    def stop_by_hand(self):
        self.send_order(api_requests.StopRequest(group="mail", request="by-hand"))
        self.orders.clear()

    def sent(self):
        return [type(order).__name__.removesuffix("Request") for order in self.orders]

    def resource_names(self):
        return [resource.name for resource in self.state().spec.groups["mail"].resources]

    def status(self):
        return self.backend.status()

    def state(self):
        return self.backend.st

    def events(self, after=0):
        return SimpleNamespace(events=[event for event in self.state().events if event.index > after])

    def reports(self):
        return SimpleNamespace(node=self.backend.node, reports={})

    def check_config(self, source):
        causes = self.refusals
        if self.group.owner and "mariadb" in source + self.state().config.source:
            causes += (reason("refused.replication_changes", group="mail", owner=self.group.owner),)
        return ConfigCheck(
            problems=self.problems(),
            changes=() if source == self.state().config.source else ("the resources",),
            revision=self.state().config.revision,
            refusals=tuple(map(render_reason, causes)),
            refusal_causes=causes,
            effect_causes=self.effects,
        )

    def send_order(self, order):
        kill_point()
        if type(order) in self.failures:
            raise self.failures.pop(type(order))
        index = self.state().applied + 1
        with in_another_process():
            self._carry_out(order, index)
        self.orders.append(order)
        self.change(applied=index, requests=(*self.state().requests, (order.request, index, "")))
        kill_point()  # The answer may be lost.
        return OrderResult(request=order.request, index=index, revision=self.state().config.revision)

    def _carry_out(self, order, index):
        match order:
            case api_requests.StopRequest():
                stopped = TimedSetting(since=index, since_ms=0, reason=order.reason)
                self.change_group(phase=Phase.IDLE, former=self.group.owner, owner=None, stopped=stopped)
            case api_requests.StartRequest():
                assert self.group.stopped
                self.change_group(phase=Phase.ACTIVE, owner=self.group.former, stopped=None)
                self.on_start()
            case api_requests.ApplyConfigRequest():
                found = self.check_config(order.source)
                if found.problems or found.refusals or order.expected_revision != found.revision:
                    raise RequestRefused("the configuration is refused")
                self._configure(order.source)
            case api_requests.CopyRequest():
                self.change_group(copies={order.resource: {order.node: CopyRecord(seed=index)}})

    def _configure(self, source):
        config = replace(self.state().config, source=source, revision=self.state().config.revision + 1)
        self.change(spec=parse_cluster(source, "the test"), config=config)
