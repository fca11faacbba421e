"""A main site that is alive in `Sites`. It takes a turn whenever the far server waits for it."""

from types import SimpleNamespace

from msgspec.structs import replace

from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import handover, handover_request, protocol
from hamail.disaster_recovery.far_copy.main_site import MainSite
from hamail.services.far import ports
from hamail.system.errors import HamailError
from hamail.system.processes import boottime_s
from tests.unit.disaster_recovery.far_copy.sites import SERVER, queue_file, write
from tests.unit.procedures.kit import in_another_process

WAITING = queue_file("waiting")
ON_HOLD = queue_file("held by the administrator")
TURNS_MAX = 20


class LiveMainSite:
    """Hamail's real handover, beside a fake copy. Each turn brings a new mail, unless the ports are closed."""

    def __init__(self, sites, patch):
        self.sites = sites.as_copy()
        self.store = sites.store
        self.facts = FarFacts(server=SERVER)
        self.accounts = SimpleNamespace(make_due=lambda: None, is_current=True, error="")
        self.look_for_new_users = lambda: None
        self.site = MainSite.of(self.store, sites.main)
        self.is_copying = True
        self.is_alive = True
        self.before_turn = lambda: None
        self.skipped_s = 0
        self._turns = 0
        write(sites.main.queue / "deferred/A1", WAITING, 0o700)
        write(sites.main.queue / "hold/B2", ON_HOLD, 0o700)
        for module in (handover, ports):
            patch.setattr(module, "boottime_s", self._now_s)
        patch.setattr(handover_request, "ALIVE_S", 3600)
        patch.setattr(handover_request, "wait_until", self._wait_until)
        self.restart_copier()
        self.turn()

    def _now_s(self):
        self.skipped_s += 0.01
        return boottime_s() + self.skipped_s

    def restart_copier(self):
        self.handover = handover.Handover(self, self.sites.main)

    def turn(self):
        self.before_turn()
        if not self.is_alive:
            return
        sites = self.sites
        self._turns += 1
        with in_another_process():
            try:
                self._copy_and_report()
            except HamailError as error:
                self.facts = replace(self.facts, error=str(error))
            if not self.site.is_closed:
                sites.main.deliver("ann", f"mail{self._turns}")

    def _copy_and_report(self):
        self.handover.tick()
        with self.sites.connect() as session:
            if self.is_copying and not session.ask(protocol.BEGIN).facts.taken_over:
                self.facts = replace(self.facts, good_ms=int(self._now_s() * 1000))
                self.sites.copy()
            self.handover.note_answer(session.ask(protocol.REPORT, self.facts, 0))
            self.handover.advance(session)

    def _wait_until(self, condition, _limit_s):
        for _ in range(TURNS_MAX):
            if condition():
                return True
            self.turn()
        return False

    def assert_serves_alone(self):
        main = self.sites.main
        assert not main.has_rules and not self.site.is_closed and self.sites.far.serves_nobody()
        assert (main.queued("deferred"), main.queued("hold"), self.sites.far.queued()) == ([WAITING], [ON_HOLD], [])

    def assert_handed_over(self):
        main, far = self.sites.main, self.sites.far
        assert main.has_rules and self.site.is_closed and far.serves() and far.mails() == main.mails()
        assert (far.queued("incoming"), far.queued("hold"), main.queued()) == ([WAITING], [ON_HOLD], [])
