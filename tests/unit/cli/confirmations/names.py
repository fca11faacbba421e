"""The questions of names in the DNS."""

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.services.dns import zone
from hamail.services.dns.settings import Records


def name_held_by_another(stage, guard="cluster=other group=mail epoch=9"):
    stage.change_resources(ResourceSpec(name="name", agent="hamail:dns", parameters={"name": "mail.example.org"}))
    stage.patch.setattr(zone, "read", lambda _: {"mail.example.org": Records(frozenset(), frozenset(), (guard,))})
    stage.ends_at(zone, "claim")


QUESTIONS = {
    "claim-name": (name_held_by_another, "claim-name mail", "claim"),
}
