"""News of a resource goes to its group, which may have a repair to make."""

from collections.abc import Mapping

from hamail.core.executor import events as ev
from hamail.core.executor.group import Group
from hamail.core.executor.resources import OpenResources
from hamail.model.ids import GroupName


def observe(event: ev.Observed, opened: OpenResources, held: Mapping[GroupName, Group]) -> None:
    resources = opened.get(event.handle)
    if resources is None:
        return  # late news of a group that has ended
    if not isinstance(event.news, ev.Vanished):
        resources.observe(event.resource, event.news)
    group = held.get(resources.spec.name)
    if group is None or group.resources is not resources or group.state != "up":
        return
    if isinstance(event.news, ev.Vanished):
        group.restarts.put_back(event.resource, event.news.addresses)
    elif isinstance(event.news, ev.Recovered):
        group.restarts.report_left_behind()
