"""hamailctl config diff, history, rollback, edit."""

import json
import re

import jsonschema
import pytest
from msgspec.structs import replace

from hamail.config.cluster import parse_cluster
from hamail.core.model import log_commands as c
from hamail.core.model.state import ConfigRevision
from tests.screens import mentions
from tests.unit.api.fake import FakeBackend
from tests.unit.disaster_recovery.backup.plain_room import SINGLE
from tests.unit.disaster_recovery.far_copy.two_rooms import FAR_RESOURCE
from tools.schemas import schema

OLD = '[cluster]\nname = "mail-pair"\n'


def revision(number, source, reason=""):
    return ConfigRevision(
        revision=number, index=number, applied_at_ms=1_700_000_000_000, actor="anna", reason=reason, source=source
    )


@pytest.fixture
def backend():
    backend = FakeBackend()
    backend.st = replace(
        backend.st, revisions=(revision(1, OLD), revision(2, OLD + 'detection = "2s"\n', "slower")),
        config=replace(backend.st.config, revision=3, source=OLD + 'detection = "3s"\n'),
    )  # fmt: skip
    return backend


@pytest.fixture
def run(run):
    return lambda *words, typed=None, editor="": run("config", *words, typed=typed, columns=100, EDITOR=editor)


def applied(backend):
    return [x.source for x in backend.submitted if isinstance(x, c.ApplyConfig)]


def test_diff_of_the_last_change(run, screen):
    code, out, _ = run("diff")
    assert code == 0 and '-detection = "2s"' in out and '+detection = "3s"' in out
    screen(out)


def test_diff_of_two_revisions_and_of_a_file(run, tmp_path):
    assert '+detection = "2s"' in run("diff", "1", "2")[1]
    file = tmp_path / "cluster.toml"
    file.write_text(OLD)
    assert '-detection = "3s"' in run("diff", str(file))[1]
    assert json.loads(run("diff", "2", "3", "--json")[1])["new"] == "revision 3"


def test_history(run, screen):
    code, out, _ = run("history")
    assert code == 0 and "slower" in out and "anna" in out
    screen(out)


def test_show_of_an_earlier_one(run, screen):
    assert run("show", "--revision", "1")[1] == OLD
    code, _, err = run("show", "--revision", "9")
    assert code == 3 and " 9 " in err
    screen(err)


def test_rollback_applies_the_old_text_as_a_new_revision(run, backend, screen):
    code, out, _ = run("rollback", "--yes")
    assert code == 0 and backend.st.config.revision == 4
    assert applied(backend) == [OLD + 'detection = "2s"\n'] and backend.submitted[-1].reason.endswith(" 2")
    screen(out)


def test_rollback_asks_and_takes_no_for_an_answer(run, backend):
    code, _, err = run("rollback", "1", typed="n\n")
    assert code == 4 and "[y/N]" in err and not applied(backend)


def test_rollback_to_what_is_not_kept(run, backend, screen):
    code, _, err = run("rollback", "7", "--yes")
    assert code == 3 and mentions(err, "7", "1", "3") and not applied(backend)
    screen(err)


def test_what_the_cluster_would_refuse_now_is_not_sent(run, backend):
    backend.config_refusals = ("mail is fencing: wait until that is over",)
    code, _, err = run("rollback", "--yes")
    assert code == 3 and "mail is fencing" in err and not applied(backend)


@pytest.mark.parametrize("keeps_it", [False, True])
def test_only_far_remove_ends_a_far_copy(run, backend, keeps_it):
    with_far = SINGLE + FAR_RESOURCE
    revisions = (revision(1, with_far if keeps_it else SINGLE),)
    backend.st = replace(backend.st, spec=parse_cluster(with_far, "cluster.toml"), revisions=revisions)
    code, _, err = run("rollback", "1", "--yes")
    assert (code, bool(applied(backend)), "far remove" in err) == ((0, True, False) if keeps_it else (3, False, True))


def test_edit(run, backend):
    assert run("edit", "--yes", editor="sed -i s/3s/5s/")[0] == 0
    assert backend.st.config.revision == 4 and applied(backend) == [OLD + 'detection = "5s"\n']


def test_edit_with_an_editor_that_adds_a_byte_order_mark_or_uses_a_code_page(run, backend, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code, _, err = run("edit", "--yes", editor=r"sed -i 's/3s/\xe4/'")
    assert code == 3 and re.search(r" 3, \w+ 14\b", err) and b"\xe4" in next(tmp_path.glob("*.edited")).read_bytes()
    assert run("edit", "--yes", editor=r"sed -i '1s/^/\xef\xbb\xbf/; s/$/\r/; s/3s/5s/'")[0] == 0
    assert applied(backend) == [OLD + 'detection = "5s"\n']


def test_edit_without_a_change(run, backend, screen):
    code, out, _ = run("edit", editor="true")
    assert code == 0 and not applied(backend)
    screen(out)


def test_edit_with_problems_loses_nothing(run, backend, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    backend.problems = ("cluster.detection: is 3 without a unit",)
    code, _, err = run("edit", editor="sed -i s/3s/three/", typed="n\n")
    assert code == 3 and "without a unit" in err and not applied(backend)
    (kept,) = tmp_path.glob("*.toml.edited")
    assert "three" in kept.read_text() and kept.name in err and kept.stat().st_mode & 0o077 == 0


def test_edit_follows_no_link_that_somebody_has_put_there(run, backend, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    victim = tmp_path / "victim"
    victim.write_text("precious")
    (tmp_path / "cluster.toml.edited").symlink_to(victim)
    backend.problems = ("cluster.detection: is 3 without a unit",)
    run("edit", editor="sed -i s/3s/three/", typed="n\n")
    assert victim.read_text() == "precious"


@pytest.mark.parametrize("words", [["rollback", "--yes"], ["rollback", "3", "--yes"], ["edit", "--yes"]])
def test_what_is_printed_names_the_schema_of_its_own_command(run, words):
    body = json.loads(run(*words, "--json", editor="sed -i s/3s/5s/")[1])
    jsonschema.validate(body, schema(f"config-{words[0]}"))


def test_an_edit_without_a_change_says_so_for_programs_too(run):
    body = json.loads(run("edit", "--yes", "--json", editor="true")[1])
    assert body == {"schema": "hamail/config-edit/1", "result": "done", "changes": [], "revision": 3}
