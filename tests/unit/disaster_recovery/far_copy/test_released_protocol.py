"""Today's code and the newest release exchange no mail. Their other requests pass in both directions."""

import json
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from hamail.admin.local_databases import Database
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import plan, protocol
from hamail.disaster_recovery.far_copy.protocol import StoreRecord
from tests import ROOT
from tests.released.releases import NEWEST
from tests.unit.disaster_recovery.far_copy.released_source import source_of
from tests.unit.disaster_recovery.far_copy.sites import HOST_KEY

SIDE = Path(__file__).with_name("protocol_side.py")
# Today's code sends these too, and the release must ignore them.
NEWER_FIELDS = {"cannot_alert", "handover", "ports_closed"}


def as_released(text):
    return json.loads(text, object_hook=lambda fields: {key: fields[key] for key in fields.keys() - NEWER_FIELDS})


@pytest.fixture(scope="module")
def sides(tmp_path_factory):
    """The starts of the commands that run one side, with the source of the newest release and with today's."""
    sources = {"released": source_of(NEWEST, tmp_path_factory.mktemp("released")), "today": ROOT / "hamail"}
    return {name: ["env", f"PYTHONPATH={source.parent}", sys.executable, SIDE] for name, source in sources.items()}


@pytest.fixture
def samples(sites):
    far_plan = plan.make_plan(sites.store, "oslo", "203.0.113.9")
    facts = FarFacts(server="oslo", good_ms=5, taken_over=True)
    record = StoreRecord(owner="example/mail", turn=3, heard_ms=9, facts=facts)
    return {
        protocol.CHECK: ((far_plan,), True),
        protocol.ENROL: ((far_plan, HOST_KEY), [HOST_KEY]),
        protocol.BEGIN: ((), record),
        protocol.REPORT: ((facts, 2), record),
        protocol.IS_SERVING: ((), True),
        protocol.PREPARE: ((far_plan,), None),
        protocol.WRITE_DUMP: ((4, b"\xff", Database(kind="mariadb", name="accounts")), None),
        protocol.SYNC: ((b"{}",), b"[]"),
        protocol.STAND_BY: ((), None),
        protocol.LEAVE: ((), None),
    }


@pytest.fixture
def samples_file(samples, tmp_path):
    by_name = {request.name: {"arguments": given, "result": result} for request, (given, result) in samples.items()}
    file = tmp_path / "samples.json"
    file.write_text(json.dumps(as_released(msgspec.json.encode(by_name))))
    return file


def test_the_release_lacks_the_request_with_which_all_work_on_mail_begins(sides):
    released, today = (subprocess.check_output([*side, "names"]).decode().split() for side in sides.values())
    assert protocol.DOVECOT_VERSION.name in set(today) - set(released)
    assert protocol.DOVECOT_VERSION_OF_0_5.name in set(today) & set(released)


@pytest.mark.parametrize(("main_site", "far_server"), [("today", "released"), ("released", "today")])
def test_they_understand_each_other(sides, samples_file, main_site, far_server):
    output = subprocess.check_output([*sides[main_site], "client", samples_file, *sides[far_server]])
    expected = {name: sample["result"] for name, sample in json.loads(samples_file.read_text()).items()}
    assert as_released(output) == expected
