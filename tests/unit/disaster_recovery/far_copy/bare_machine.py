"""Makes the far server of `Sites` a bare machine. Its packages, accounts and settings are fakes."""

from hamail.admin.setup.building import renumbering, settings, software
from hamail.admin.setup.building.messages import Blueprint, Units
from hamail.admin.twin import accounts, installing
from hamail.disaster_recovery.far_copy import bare_machine, building, enrolment
from hamail.disaster_recovery.far_copy.bare_machine import Description
from hamail.system.packages import carried_package, dpkg
from tests.unit.disaster_recovery.far_copy.sites import DOVECOT, POSTFIX
from tests.unit.procedures.kit import kill_point

RELEASE = "Debian GNU/Linux 13"
PARTS = {"hamail", "owners", "postfix", "settings"}
ANN = accounts.Account(1000, 1000, "ann", "", "/home/ann", "/bin/sh", "")


class BareMachine:
    def __init__(self, sites, patch):
        self._far = sites.far
        self._far.enabled.clear()
        self._far.running.clear()
        self.has = set()
        self.description = Description(has_hamail=False, release=RELEASE, architecture="amd64")
        self.blueprint = Blueprint(
            node="n1",
            release=RELEASE,
            packages={"postfix": "3.10"},
            units=Units(disabled=[POSTFIX, DOVECOT]),
            accounts=accounts.Accounts(uids={"ann": 1000}, users={"ann": ANN}, people=["ann"]),
        )
        sent = building.Settings(entries={}, addresses=[])
        patch.setattr(building, "describe_main_site", lambda *_: (self.blueprint, sent))
        patch.setattr(bare_machine, "describe", lambda _: self.description._replace(has_hamail="hamail" in self.has))
        patch.setattr(bare_machine, "install_hamail", lambda _: self._add("hamail"))
        patch.setattr(dpkg, "release", lambda: RELEASE)
        patch.setattr(dpkg, "installed_packages", lambda: {"hamail"})
        patch.setattr(carried_package, "architecture_of", lambda _: "amd64")
        patch.setattr(enrolment, "installed_packages", lambda: self.has)
        patch.setattr(software, "require_available", lambda *_: None)
        patch.setattr(renumbering, "apply", lambda *_: None)
        patch.setattr(accounts, "create_owners", lambda *_: self._add("owners"))
        patch.setattr(accounts, "complete", lambda *_: None)
        patch.setattr(installing, "install", self._install)
        patch.setattr(settings, "install", lambda *_: self._add("settings"))
        patch.setattr(settings, "remove_surplus", lambda _: None)

    def _add(self, part):
        kill_point()
        self.has.add(part)
        kill_point()

    def _install(self, *_):
        """As Debian's packages do, these enable their services. An administrator's own policy may start them too."""
        self._far.enabled |= {POSTFIX, DOVECOT}
        self._far.boot()
        assert self._far.serves_nobody()
        self._add("postfix")

    def is_built(self):
        return self.has == PARTS
