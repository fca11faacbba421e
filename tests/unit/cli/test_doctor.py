"""hamailctl doctor against the real control server: what is asked, shown, and how it ends."""

import json
import re
import tomllib
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from hamail.admin.doctor import local_facts, served_certificates
from hamail.api.client import ControlClient, SurelyNotDone
from hamail.api.server.query_handlers import REPORT_REQUESTS_MAX
from hamail.cli.main import cli
from hamail.core.model.machine_facts import MachineFacts
from hamail.core.model.silences import GapKind
from hamail.services.base.doctor_areas import AREA_TITLES
from hamail.system.programs import TIMED_OUT
from tests import ROOT
from tests.screens import mentions
from tests.steady import PATIENCE_S
from tests.unit.admin.doctor.dns_zone import serving as serving_names
from tests.unit.admin.doctor.silence_records import gap, recorded
from tests.unit.admin.doctor.support import HOST, SPEC, VIP, machine, report, with_storage
from tests.unit.api.fake import serving
from tests.unit.cli.doctor_kit import Backend


@pytest.fixture(autouse=True)
def nothing_is_served(monkeypatch: pytest.MonkeyPatch) -> None:
    """The floating address is nobody's, and must not be asked for."""
    monkeypatch.setattr(served_certificates, "fetch_all", lambda *_args, **_kw: {})


@pytest.fixture
def backend() -> Backend:
    return Backend()


@pytest.fixture
def run(backend: Backend, tmp_path: Path):
    with serving(backend, tmp_path / "c.sock"):

        def run_it(*words: str):
            env = {"HAMAIL_SOCKET": str(tmp_path / "c.sock"), "COLUMNS": "80"}
            return CliRunner().invoke(cli, ["doctor", "--node-config", str(tmp_path / "none"), *words], env=env)

        yield run_it


def test_a_healthy_pair(run, screen) -> None:
    result = run("--no-dns")
    assert result.exit_code == 0, result.output
    assert "FAIL" not in result.output
    screen(result.output.splitlines()[-1])
    assert max(map(len, result.output.splitlines())) <= 80


def test_a_failure_is_named_with_its_remedy_and_the_exit_code(run, backend: Backend, screen) -> None:
    backend.found["n2"] = report("n2", machine("n2", **with_storage("n2", bare="open")))
    result = run("--no-dns", "--only", "storage")
    assert result.exit_code == 1
    assert "FAIL" in result.output and "chattr +i /srv/mail" in " ".join(result.output.split())
    assert "Postfix\n" not in result.output
    screen(result.output)


def test_only_the_checks_that_are_ok_wait_for_a_request(run, backend: Backend) -> None:
    def verdicts(*words: str) -> list[str]:
        return re.findall(r"^  (ok|warn|FAIL|unknown) ", run("--no-dns", *words).output, re.MULTILINE)

    backend.found["n2"] = report("n2", machine("n2", **with_storage("n2", bare="open")))
    everything = verdicts("--all")
    assert {"ok", "FAIL", "unknown"} <= set(everything)
    assert verdicts() == verdicts("--quiet") == [verdict for verdict in everything if verdict != "ok"]
    body = json.loads(run("--no-dns", "--json").stdout)
    assert len(body["lines"]) == sum(body["counts"].values())
    assert run("--all", "--quiet").exit_code == 2


def test_each_area_has_one_section(run) -> None:
    titles = [line for line in run("--no-dns", "--all").output.splitlines() if line in AREA_TITLES.values()]
    assert "Postfix" in titles and len(titles) == len(set(titles))


def test_a_silent_node_makes_the_run_incomplete(run, backend: Backend, screen) -> None:
    assert json.loads(run("--no-dns", "--json").stdout)["incomplete"] == {}
    del backend.found["n2"]
    backend.silent["n2"] = "no link"
    result = run("--no-dns", "--only", "storage")
    assert result.exit_code == 1
    screen(result.output)
    body = json.loads(run("--no-dns", "--json").stdout)
    assert (body["incomplete"], body["counts"]["fail"]) == ({"n2": "no link"}, 0)


@pytest.mark.parametrize(
    "gap",
    [
        {"machine": None, "machine_problem": "checking this machine took more than 8 s"},  # as from 0.3.0
        {"machine": machine("n2", problems=(f"storage: blkid {TIMED_OUT} 4 s",))},
    ],
    ids=["not inspected", "partly inspected"],
)
def test_a_gap_in_a_report_makes_the_run_incomplete(run, backend: Backend, gap) -> None:
    backend.found["n2"] = msgspec.structs.replace(report("n2"), **gap)
    result = run("--no-dns", "--json")
    assert result.exit_code == 1 and list(json.loads(result.stdout)["incomplete"]) == ["n2"]


def test_json(run, backend: Backend) -> None:
    backend.found["n2"] = report("n2", machine("n2", fstab=("/dev/sdb /srv/mail",)))
    result = run("--no-dns", "--json", "--quiet")
    body = json.loads(result.stdout)
    assert result.exit_code == 1 and body["counts"]["fail"] == 1 and body["counts"]["ok"] > 20
    (line,) = [line for line in body["lines"] if line["verdict"] == "fail"]
    assert (line["check"], line["area"], line["subject"]) == ("storage-fstab", "storage", "n2")
    assert line["remedy"] and not [one for one in body["lines"] if one["verdict"] == "ok"]


def test_names_are_asked_of_the_given_server(run) -> None:
    with serving_names(f"{HOST}. 300 IN A {VIP}", f"example.org. 300 IN MX 10 {HOST}.") as (port, server):
        result = run("--only", "dns", "--nameserver", f"127.0.0.1#{port}", "--selector", "s1")
    assert result.exit_code == 1 and "s1._domainkey.example.org" in result.output
    assert f"{HOST}. A" in server.asked


def test_node_toml_says_what_to_ask(run, tmp_path: Path) -> None:
    with serving_names(f"other.example.net. 300 IN A {VIP}") as (port, server):
        (tmp_path / "none").write_text(
            'node = "n1"\n[doctor]\nhostname = "other.example.net"\ndomains = ["example.net"]\n'
        )
        run("--only", "dns", "--nameserver", f"127.0.0.1#{port}")
    assert "other.example.net. A" in server.asked and "example.net. MX" in server.asked


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (("--only", "nothing"), 2, "'nothing'"),
        (("--only", "dns", "--nameserver", "ns.example.org"), 2, "'ns.example.org'"),
        (("--before-start", "--config", "/nonexistent"), 3, "/nonexistent"),
    ],
)
def test_refused(run, words: tuple[str, ...], code: int, said: str) -> None:
    result = run(*words)
    assert result.exit_code == code and said in result.output, result.output


def test_a_broken_node_toml_is_named(run, tmp_path: Path, screen) -> None:
    (tmp_path / "none").write_text("node = 1")
    result = run("--no-dns")
    assert result.exit_code == 3 and f"{tmp_path / 'none'}:1: node" in result.output
    screen(result.output)


def test_without_hamaild_it_says_how_to_go_on(tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["--socket", str(tmp_path / "none"), "doctor"])
    assert result.exit_code == 4 and "hamailctl doctor --before-start" in result.output


@pytest.mark.slow
def test_before_the_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, screen) -> None:
    """On this very machine, as n1 of a cluster on loopback addresses."""
    source = (ROOT / "etc/cluster.toml").read_text()
    for number in (1, 2, 3):
        source = source.replace(f"10.0.0.1{number}", f"127.0.0.{number}")
    source = source.replace('# network_check = "off"', 'network_check = "off"')
    file = tmp_path / "cluster.toml"
    file.write_text(source)
    assert tomllib.loads(source)
    monkeypatch.setattr(local_facts, "CONNECT_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr(local_facts, "INSPECTION_TIMEOUT_S", PATIENCE_S)
    words = ["doctor", "--before-start", "--no-dns", "--config", str(file), "--node-config", str(tmp_path / "x")]
    result = CliRunner().invoke(cli, [*words, "--json"])
    body = json.loads(result.stdout)
    assert body["before_start"] and "n2" not in body["incomplete"]
    lines = {(line["check"], line["subject"]): line for line in body["lines"]}
    (link,) = [line for (check, subject), line in lines.items() if check == "nodes-links" and "n2" in subject]
    screen(link["verdict"], link["reason"])
    assert lines["nodes-looked-at", "n2"]["verdict"] == "unknown"
    assert any(check == "storage-device" and mentions(subject, "mail/storage", "n1") for check, subject in lines)


def test_a_look_that_fails_is_told(monkeypatch: pytest.MonkeyPatch, screen) -> None:
    monkeypatch.setattr("hamail.entry_points.PYTHON", ("/bin/false",))
    found = local_facts.inspect_machine(SPEC)
    assert found.machine is None
    screen(found.machine_problem)


@pytest.mark.slow
def test_a_look_at_this_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_facts, "INSPECTION_TIMEOUT_S", PATIENCE_S)
    assert isinstance(local_facts.inspect_machine(SPEC).machine, MachineFacts)


def test_too_many_askers_are_sent_away(backend: Backend, tmp_path: Path) -> None:
    with serving(backend, tmp_path / "c.sock"):
        import asyncio
        import threading

        release = threading.Event()

        async def slow():
            while not release.is_set():
                await asyncio.sleep(0.01)
            return {}, {}

        backend.reports = slow  # type: ignore[method-assign]
        results: list[object] = []

        def ask() -> None:
            try:
                results.append(ControlClient(tmp_path / "c.sock").reports())
            except SurelyNotDone as error:
                results.append(error)
                release.set()

        threads = [threading.Thread(target=ask) for _ in range(REPORT_REQUESTS_MAX + 1)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(PATIENCE_S)
    assert sum(isinstance(r, SurelyNotDone) for r in results) == 1 and len(results) == REPORT_REQUESTS_MAX + 1


def test_advice_is_printed_by_default_and_counts_as_ok(run, backend: Backend) -> None:
    usual = run("--no-dns", "--quiet").output
    backend.found = recorded(n3=[gap(GapKind.FENCED, "n1", 1000)]).reports
    result = run("--no-dns")
    assert result.exit_code == 0
    assert "05-storage-and-fencing.md" in result.output
    assert run("--no-dns", "--quiet").output == usual
