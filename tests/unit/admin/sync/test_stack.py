"""What sync copies for a mail server in containers, and which daemon.json it refuses."""

import json
import os
import stat
from unittest.mock import Mock

import pytest

from hamail.admin.sync import docker_settings, server, trial
from hamail.admin.sync.files import Entry
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.services.docker import engine
from hamail.services.shared_settings import digests, shared_files
from hamail.system.errors import SetupError

GROUP = Mock(resources=[ResourceSpec(name="stack", agent="hamail:containers", parameters={"ports": "25"})])
OF_RELEASE = {"cgroup-parent": engine.SLICE, "storage-driver": "overlay2"}  # What hamail 0.5.0 has written.


class Docker:
    """Docker's settings on a spare, and a script in the place of dockerd."""

    def __init__(self, folder):
        self.folder = folder
        self.file = folder / "docker/daemon.json"
        self.mounts = [f"{folder}/storage"]
        self.file.parent.mkdir()
        for name in ("data", "other"):
            (folder / name).symlink_to(folder / "storage" / name)
        self.file.write_text(self.text())
        self.answer("")

    def text(self, changes=()):
        return json.dumps(OF_RELEASE | {"data-root": f"{self.folder}/data"} | dict(changes))

    def answer(self, script):
        (self.folder / "dockerd").write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / "dockerd").chmod(0o755)

    def try_text(self, text):
        entry = Entry(stat.S_IFREG | 0o644, text.encode(), str(os.geteuid()), str(os.getegid()))
        return trial.try_in_this_process(server.services_of(GROUP), self.mounts, {str(self.file): entry}, [])


@pytest.fixture
def docker(tmp_path, monkeypatch):
    docker = Docker(tmp_path)
    monkeypatch.setattr(engine, "SETTINGS_FOLDER", str(docker.file.parent))
    monkeypatch.setattr(engine, "SETTINGS", str(docker.file))
    monkeypatch.setattr(engine, "PROGRAM", f"{tmp_path}/dockerd")
    monkeypatch.setattr(shared_files, "RULES", tmp_path / "sync.conf")
    monkeypatch.setattr(docker_settings.programs, "is_installed", lambda name: name == engine.PROGRAM)
    monkeypatch.setattr(trial, "enter_namespace", lambda _: None)
    monkeypatch.setattr(trial, "cover_with_overlays", lambda _: None)
    return docker


def test_sync_and_the_regular_comparison_cover_dockers_folder_and_what_the_rules_add(docker, tmp_path, monkeypatch):
    (tmp_path / "proxy.conf").touch()
    shared_files.RULES.write_text(f"add {tmp_path}/proxy.conf\nadd {tmp_path}/data\n")
    expected = {str(docker.file), f"{tmp_path}/proxy.conf", str(shared_files.RULES)}
    assert server.files_named_by(server.services_of(GROUP), docker.mounts, []) == expected

    compared = set()
    monkeypatch.setattr(digests, "record", lambda _, find_needs: compared.update(map(str, find_needs(set())[0])))
    digests.record_for_stack(Mock(meta=lambda _: docker.mounts[0]))
    assert compared == expected


def test_the_identity_of_an_old_docker_stays_on_its_machine():
    assert shared_files.Search([]).is_excluded("/etc/docker/key.json")
    assert not shared_files.Search([]).is_excluded("/etc/docker/daemon.json")


@pytest.mark.parametrize("script", ["", "echo 'unknown flag: --validate' >&2; exit 125"])
def test_a_harmless_change_passes_also_with_a_docker_that_cannot_validate(docker, script):
    docker.answer(script)
    assert docker.try_text(docker.text({"log-driver": "local"})).flaws == []


@pytest.mark.parametrize(
    "changes",
    [{"cgroup-parent": None}, {"storage-driver": "vfs"}, {"storage-driver": "overlayfs"}, {"live-restore": True}],
)
def test_settings_with_which_the_stack_could_not_move_are_refused(docker, changes):
    with pytest.raises(SetupError, match=next(iter(changes))):
        docker.try_text(docker.text(changes))


@pytest.mark.parametrize("text", ["{", "[]", ""])
def test_a_broken_or_empty_file_is_refused(docker, text):
    with pytest.raises(SetupError):
        docker.try_text(text)


def test_what_dockerd_rejects_is_refused(docker):
    docker.answer("echo 'no such option: colour' >&2; exit 1")
    with pytest.raises(SetupError, match="colour"):
        docker.try_text(docker.text())


def test_the_data_folder_must_stay_the_same(docker):
    with pytest.raises(SetupError, match="data-root"):
        docker.try_text(docker.text({"data-root": f"{docker.folder}/other"}))


def test_a_broken_file_can_be_repaired_but_only_with_data_on_the_storage(docker):
    docker.file.write_text("{")
    with pytest.raises(SetupError):
        docker.try_text(docker.text({"data-root": f"{docker.folder}/local"}))
    docker.try_text(docker.text())


def test_docker_is_neither_reloaded_nor_restarted(docker, monkeypatch):
    monkeypatch.setattr(trial, "run", run := Mock())
    here = Mock(_affected_services=lambda *_: server.services_of(GROUP, running=True))
    here._other_services_using.return_value = []
    server.Server._reload(here, server.DueReload(["mail"], [engine.SETTINGS_FOLDER]))
    run.assert_not_called()
    assert not server.outdated_services.own_parts.may_serve_mail(engine.SERVICE)
