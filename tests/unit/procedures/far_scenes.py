"""The commands of the far copy. A kill ends the processes on both sides, as a power cut of both would."""

from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import link, own_tree
from hamail.disaster_recovery.far_copy.add import AddFarCopy
from hamail.disaster_recovery.far_copy.leave import LeaveFarCopy
from hamail.disaster_recovery.far_copy.merging.merge import MergeFarCopy
from hamail.disaster_recovery.far_copy.prune import FarPrune
from hamail.disaster_recovery.far_copy.remove import RemoveFarCopy
from hamail.disaster_recovery.far_copy.sending.outbox import name_of
from hamail.disaster_recovery.far_copy.state import Mode
from hamail.disaster_recovery.far_copy.takeover import FarTakeover
from hamail.disaster_recovery.far_copy.takeover_drill import FarDrill
from hamail.system import work_records
from tests.unit.disaster_recovery.far_copy.bare_machine import BareMachine
from tests.unit.disaster_recovery.far_copy.far_history import ANN, FarHistory, at_hour
from tests.unit.disaster_recovery.far_copy.handing_over import LiveMainSite
from tests.unit.disaster_recovery.far_copy.sites import (
    DOVECOT,
    FAR_ADDRESS,
    HOME_ADDRESS,
    HOST_KEY,
    SERVER,
    Sites,
    queue_file,
)
from tests.unit.procedures.kit import Scene

OLD_MAIL = {"ann/old", "bob/old"}
ALL_MAIL = {*OLD_MAIL, "ann/stranded", "ann/last", "bob/new"}


class FarScene(Scene):
    def __init__(self, folder, patch):
        self.sites = Sites(folder, patch)
        self.cluster = self.sites.cluster
        self.machine = self.sites.main
        self.prepare()

    def prepare(self):
        pass

    def snapshot(self):
        return self.sites.snapshot()


class AddingAFarCopy(FarScene):
    procedure = AddFarCopy

    def make(self, context):
        return AddFarCopy(context, "mail", SERVER, FAR_ADDRESS)

    def after_interruption(self):
        if GroupParts(self.sites.store.group).far_copy:
            self.verify()

    def verify(self):
        sites = self.sites
        resource = GroupParts(sites.store.group).far_copy
        assert resource.parameters == {"server": SERVER, "public_address": FAR_ADDRESS}
        assert resource.after == ("storage",)
        assert (link.folder_path(sites.store) / "known_hosts").read_text() == f"hamail-far {HOST_KEY}\n"
        assert sites.accepts_key() and (sites.state.folder / "gate").exists()
        assert sites.far.serves_nobody() and DOVECOT in sites.far.running
        sites.far.boot()
        assert sites.far.serves_nobody() and sites.facts().taken_over is False
        assert sites.main.mails() == OLD_MAIL


class BuildingAFarServer(AddingAFarCopy):
    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.bare = BareMachine(self.sites, patch)

    def after_interruption(self):
        assert self.sites.far.serves_nobody()
        super().after_interruption()
        self.sites.far.boot()
        assert self.sites.far.serves_nobody()

    def verify(self):
        super().verify()
        assert self.bare.is_built()


class RemovingAFarCopy(FarScene):
    procedure = RemoveFarCopy

    def prepare(self):
        self.sites.as_copy()
        self.warnings = []

    def make(self, context):
        procedure = RemoveFarCopy(context, "mail")
        procedure._warnings = self.warnings
        return procedure

    def verify(self):
        sites = self.sites
        assert GroupParts(sites.store.group).far_copy is None
        assert not (link.folder_path(sites.store) / "key").exists()
        assert self.warnings or not (sites.accepts_key() or sites.state.plan_file.exists())
        assert sites.far.mails() == sites.main.mails() == OLD_MAIL
        sites.far.boot()
        assert sites.far.serves_nobody()


class LeavingAsACopy(FarScene):
    procedure = LeaveFarCopy
    serves = False

    def prepare(self):
        self.sites.as_copy()
        self.machine = self.sites.far

    def make(self, context):
        return LeaveFarCopy(context)

    def after_interruption(self):
        self.sites.far.boot()
        assert self.sites.far.serves() == self.serves

    def verify(self):
        sites = self.sites
        assert not sites.accepts_key() and not sites.state.folder.exists()
        assert sites.far.path("/root/.ssh/authorized_keys").read_text() == "ssh-ed25519 AAAA administrator\n"
        assert not [file for file in sites.far.path("/etc/systemd").rglob("hamail-far*") if file.suffix != ".new"]
        assert sites.far.serves() == self.serves and sites.far.mails() >= OLD_MAIL
        assert any(sites.far.mount.glob(".hamail-far.json")) != self.serves
        self.after_interruption()


class LeavingAfterATakeover(LeavingAsACopy):
    serves = True

    def prepare(self):
        self.sites.after_takeover()
        self.machine = self.sites.far


class FarTakeoverThatIsRepeated(FarScene):
    procedure = FarTakeover

    def prepare(self):
        self.sites.as_copy()
        self.machine = self.sites.far
        self.consoles = []

    def make(self, context):
        self.consoles.append(context.console)
        return FarTakeover(context)

    def has_raised_uids_or_warned(self):
        return self.sites.far.has_raised_uids() or any("UID" in "".join(console.warnings) for console in self.consoles)

    def after_interruption(self):
        sites = self.sites
        assert sites.far.serves_nobody() or self.has_raised_uids_or_warned()
        is_done = sites.far.serves() and sites.zone.addresses == [FAR_ADDRESS]
        if sites.state.mode is not Mode.COPY and not is_done:
            assert sites.facts().takeover_unfinished and not sites.facts().merge_unfinished
            assert [work.command for work in work_records.read_all()] == ["hamailctl far takeover"]

    def verify(self):
        sites = self.sites
        assert sites.far.serves() and self.has_raised_uids_or_warned() and sites.far.mails() == OLD_MAIL
        assert sites.zone.addresses == [FAR_ADDRESS] and sites.zone.guard.far == SERVER
        assert sites.facts().taken_over and not sites.facts().takeover_unfinished
        sites.far.boot()
        assert sites.far.serves()


class FarTakeoverWithAPowerCut(FarTakeoverThatIsRepeated):
    def after_interruption(self):
        sites = self.sites
        sites.far.boot()
        super().after_interruption()
        sites.run_recovery()
        if sites.state.mode is not Mode.COPY:
            self.verify()


class PlannedFarTakeover(FarScene):
    """Only the far server's command is killed. The main site goes on, and so does the far server's recovery."""

    procedure = FarTakeover

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.live = LiveMainSite(self.sites, patch)
        self.machine = self.sites.far

    def make(self, context):
        return FarTakeover(context)

    def snapshot(self):
        """Mail keeps arriving, and reports keep coming."""
        return self.sites.state.is_mere_copy, self.sites.far.serves(), self.sites.zone.addresses

    def after_interruption(self):
        self.live.turn()
        self.sites.run_recovery()
        self.live.turn()
        if self.sites.far.serves():
            self.verify()
        else:
            self.live.assert_serves_alone()

    def verify(self):
        self.live.assert_handed_over()
        assert self.sites.zone.addresses == [FAR_ADDRESS]


class FarTakeoverAtAChosenTime(FarScene):
    """After a power cut, only the recovery finishes it, which is not given the time again."""

    procedure = FarTakeover

    def prepare(self):
        self.far = FarHistory(self.sites)
        self.far.send_mails(0, ANN, ["a", "b"])
        self.far.send_mails(2, ANN, ["b", "c"])
        self.machine = self.sites.far

    def make(self, context):
        return FarTakeover(context, at_ms=at_hour(1) if self.sites.state.mode is Mode.COPY else None)

    def after_interruption(self):
        self.sites.far.boot()
        self.sites.run_recovery()
        if self.sites.state.mode is not Mode.COPY:
            self.verify()

    def verify(self):
        assert self.sites.far.serves() and self.far.served("ann") == ["a", "b"]
        with own_tree.recording(self.sites.state):
            assert [hold.before for hold in self.far.history.newest(ANN).label.holds] == [2]


class PruningTheHistory(FarScene):
    procedure = FarPrune

    def prepare(self):
        self.far = FarHistory(self.sites)
        for hour, days in enumerate((0, 10, 0)):
            self.far.send_mails(hour, ANN, [f"mail{hour}"])
            self.far.pass_days(days)
        self.machine = self.sites.far

    def make(self, context):
        return FarPrune(context, 5)

    def after_interruption(self):
        assert all(self.far.paths(ANN, number) for number in (2, 3))
        assert all(self.far.history.find(name_of(content)) for content in (b"mail1", b"mail2"))

    def verify(self):
        self.after_interruption()
        assert self.far.numbers(ANN) == [2, 3] and not self.far.history.find(name_of(b"mail0"))


class DrillOfATakeover(FarScene):
    procedure = FarDrill

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.sites.as_copy().for_a_drill(patch)
        self.before = self.sites.snapshot()

    def snapshot(self):
        return self.sites.snapshot(), len(self.sites.drills)

    def make(self, context):
        return FarDrill(context, "mail")

    def after_interruption(self):
        assert self.sites.snapshot() == self.before and self.sites.state.mode is Mode.COPY

    def verify(self):
        self.after_interruption()
        assert self.sites.drills[-1].verdict == "passed"


class MergeThatIsRepeatedAtOnce(FarScene):
    procedure = MergeFarCopy

    def prepare(self):
        self.sites.after_takeover()

    def make(self, context):
        return MergeFarCopy(context, "mail", give_up_unmerged=False)

    def after_interruption(self):
        sites = self.sites
        if sites.state.mode is Mode.COPY:
            self.verify_mail()
        elif not sites.far.serves() or sites.zone.addresses == [HOME_ADDRESS]:
            assert sites.facts().merge_unfinished
        assert not sites.facts().merge_running

    def verify_mail(self):
        sites = self.sites
        assert sites.main.mails() == sites.far.mails() == ALL_MAIL
        assert sites.main.queued() == sites.main.queued("incoming") == [queue_file("waiting")]
        assert not sites.far.queued()
        assert sites.zone.addresses == [HOME_ADDRESS] and (sites.zone.guard.epoch, sites.zone.guard.far) == (7, "")

    def verify(self):
        sites = self.sites
        self.verify_mail()
        assert sites.state.mode is Mode.COPY and not sites.facts().merge_unfinished
        assert sites.far.serves_nobody() and "master_service_disable" not in sites.far.main_cf.read_text()
        sites.far.boot()
        assert sites.far.serves_nobody()


class MergeWhoseFarProcessIsKilled(MergeThatIsRepeatedAtOnce):
    def after_interruption(self):
        super().after_interruption()
        self.sites.run_recovery()
        assert self.sites.far.serves() or self.sites.state.mode is Mode.COPY


class MergeWithAPowerCutOfTheFarServer(MergeWhoseFarProcessIsKilled):
    def after_interruption(self):
        self.sites.far.boot()
        super().after_interruption()
