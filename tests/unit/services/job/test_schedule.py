"""The scheduler's decisions, with a clock that the test sets and a runner that ends at once."""

import time
from datetime import datetime

import pytest

from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.services.job import schedule, scheduler
from hamail.services.job.schedule import Job

HOUR = 3600


class Cluster:
    def __init__(self, folder, patch):
        self.patch, self.folder, self.runs, self.outcome = patch, folder, [], ""
        self.now = datetime.fromisoformat("2027-03-27 12:00Z").timestamp()
        self.call = Call("monitor", {"OCF_RESKEY_CRM_meta_interval": "10000"}, {}, 1000)
        (folder / ".hamail-jobs").mkdir()
        patch.setattr(saved_state, "RUN", folder / "run")
        patch.setattr(time, "time", lambda: self.now)
        patch.setattr(scheduler, "up_since", lambda _: self.up)
        patch.setattr(scheduler, "read_from_storage", lambda _, read, __: read())
        patch.setattr(scheduler, "launch", self.run)

    def add(self, zone="UTC", **what):
        self.job = Job(group="test", name="job", mounts=[str(self.folder)], **what)
        self.move(zone)

    def move(self, zone="UTC"):
        self.patch.setenv("TZ", zone)
        scheduler.note_file(self.job, "record").unlink(missing_ok=True)
        self.up = self.now

    def run(self, job):
        record = schedule.load(scheduler.note_file(job, "record"))
        if record.attempts:
            self.runs.append(self.now)
            if self.outcome is not None:  # None stands for an interruption.
                record.finish(self.now, self.now + 1, self.outcome)
        scheduler.remember(job, record)
        job.file.write_bytes(scheduler.note_file(job, "record").read_bytes())

    def wait(self, seconds, step=600, done_at=0):
        """Return the number of runs during that time."""
        before = len(self.runs)
        for _ in range(seconds // step):
            self.now += step
            self.record = scheduler.advance(self.call, self.job, done_at)
        return len(self.runs) - before


@pytest.fixture
def cluster(tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        yield Cluster(tmp_path, patch)
    time.tzset()


@pytest.mark.parametrize("day", ["2027-03-27", "2027-10-30"])
@pytest.mark.parametrize(("at", "zone"), [("02:30", "Europe/Berlin"), ("02:30 Europe/Berlin", "Asia/Tokyo")])
def test_a_time_that_is_skipped_or_repeated_counts_once(cluster, day, at, zone):
    cluster.now = datetime.fromisoformat(f"{day} 12:00Z").timestamp()
    cluster.add(zone, at=at)
    assert [cluster.wait(hours * HOUR) for hours in (12, 1, 22, 12)] == [0, 1, 0, 1]


@pytest.mark.parametrize(("outcome", "repeats"), [("", 0), (None, 1)])
def test_a_move_to_the_west_does_not_bring_the_same_time_again(cluster, outcome, repeats):
    cluster.add("UTC", at="13:00")
    cluster.outcome = outcome
    assert cluster.wait(HOUR) == 1
    cluster.outcome = ""
    cluster.move("America/New_York")
    assert cluster.wait(20 * HOUR) == repeats


@pytest.mark.parametrize("when", [{"at": "03:30"}, {"every_s": 24 * HOUR}])
def test_missed_runs_are_made_up_once_and_a_wrong_clock_does_not_end_them(cluster, when):
    cluster.add(**when)
    cluster.wait(600)
    cluster.now += 400 * 24 * HOUR
    cluster.move()
    assert cluster.wait(20, step=10) == 0
    assert cluster.wait(HOUR) == 1
    cluster.now -= 400 * 24 * HOUR
    cluster.move()
    assert cluster.wait(23 * HOUR) == 1


def test_a_failed_backup_is_retried_until_a_good_one_exists(cluster):
    cluster.add(every_s=24 * HOUR, retry_s=300)
    cluster.outcome = "no route"
    assert cluster.wait(HOUR) == 6
    cluster.wait(10, step=10)
    assert (cluster.record.error, cluster.record.failing_since) == ("no route", cluster.runs[0] + 1)
    assert cluster.wait(HOUR, done_at=cluster.now) == 0
    assert not cluster.record.error


def test_a_good_backup_whose_upkeep_has_failed_is_not_repeated_early(cluster):
    cluster.add(every_s=24 * HOUR, retry_s=300)
    cluster.outcome = "cannot prune"
    cluster.wait(600)
    assert cluster.wait(HOUR, done_at=cluster.now + 0.5) == 0
    assert cluster.record.error


def test_a_job_that_is_always_interrupted_has_failed(cluster):
    cluster.add(every_s=24 * HOUR)
    cluster.outcome = None
    assert cluster.wait(2 * HOUR) == scheduler.ATTEMPTS_MAX
    assert cluster.record.error


@pytest.mark.parametrize(("at", "runs"), [("2027-03-28 03:30", 1), ("2027-03-28..29 03:30", 2)])
def test_the_last_time_of_a_schedule_is_not_left_out(cluster, at, runs):
    cluster.add(at=at)
    assert cluster.wait(72 * HOUR) == runs
    cluster.move()
    assert not cluster.wait(72 * HOUR) and not cluster.record.error


def test_a_schedule_that_lies_in_the_past_is_an_error(cluster):
    cluster.add(at="2020-01-01 03:30")
    assert not cluster.wait(HOUR) and cluster.record.error
