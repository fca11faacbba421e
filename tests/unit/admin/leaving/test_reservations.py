"""The server that remains after `dissolve` must be able to write to its disk without a key."""

import pytest
from msgspec.structs import replace

from hamail.core.model.cluster_spec import FenceDeviceSpec
from hamail.system.programs import Result
from hamail.system.sg_persist_calls import UNIT_ATTENTION
from tests.unit.executor.scsi_disks import Disk
from tests.unit.procedures import leaving_scenes as scenes


@pytest.mark.parametrize(("kind", "is_freed"), [(scenes.KeeperLeaves, True), (scenes.SpareLeaves, False)])
def test_only_the_remaining_server_frees_the_disk(tmp_path, monkeypatch, kind, is_freed):
    monkeypatch.setattr("os.fsync", lambda _: None)
    scene = kind(tmp_path, monkeypatch)
    targets = {"n1": "n1", "n2": "n2"}
    device = FenceDeviceSpec(name="disk", agent="fence_scsi", targets=targets, parameters={"devices": "/dev/lun"})
    scene.cluster.change_state(spec=replace(scene.cluster.view.st.spec, fencing={"disk": device}))
    disk = Disk(keys={"an earlier boot": "a1"}, holder="an earlier boot")
    attentions = [UNIT_ATTENTION]
    run_others = scene.machine.run

    def run(words):
        if words[0] != "sg_persist":
            return run_others(words)
        return Result(words[0], attentions.pop() if attentions else disk.answer("this boot", words[1:])[0])

    scene.machine.run = run
    scene.run(None, yes=True)
    scene.verify()
    assert disk.admits("the next boot") is is_freed
