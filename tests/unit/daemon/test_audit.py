"""The audit trail: what is written, and that every way to tamper with it is found."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from hamail.api import http_server
from hamail.api.http_server import bad_request
from hamail.api.server.server import FORBIDDEN_MAX, AuditMiddleware
from hamail.cli.main import cli
from hamail.core.model.drills import AuditHead
from hamail.daemon import audit
from hamail.daemon.audit import AuditRecorder
from hamail.monitoring import audit_trail
from hamail.monitoring.audit_trail import (
    FILE_NAME,
    GENESIS,
    DamagedTrail,
    Entry,
    TrailWriter,
    digest_of,
    encode_entry,
    existing_files,
    verified_entries,
    verify,
)
from tests.steady import PATIENCE_S, wait_until
from tests.unit.daemon.audit_kit import fact, written


def lines(folder: Path) -> list[bytes]:
    return (folder / FILE_NAME).read_bytes().splitlines(keepends=True)


def test_a_trail_is_whole_and_goes_on_after_a_restart(tmp_path: Path) -> None:
    first = written(tmp_path)
    second = written(tmp_path, begin=5)
    assert second.head[0] == first.head[0] + 5
    found = list(verified_entries(tmp_path / FILE_NAME))
    assert [e.what for e in found] == [f"thing {n}" for n in range(10)]
    assert found[0].previous == GENESIS and found[-1].digest == second.head[1]
    assert verify(tmp_path / FILE_NAME, *second.head).sequence == 10
    assert (tmp_path / FILE_NAME).stat().st_mode & 0o077 == 0


def edit(folder: Path, number: int) -> None:
    all_lines = lines(folder)
    all_lines[number] = all_lines[number].replace(b"thing", b"thimg")
    (folder / FILE_NAME).write_bytes(b"".join(all_lines))


def forge(folder: Path, number: int) -> None:
    """With a digest of its own that fits: only the next entry tells."""
    all_lines = lines(folder)
    entry = msgspec.json.decode(all_lines[number], type=Entry)
    entry = msgspec.structs.replace(entry, what="nothing")
    all_lines[number] = encode_entry(msgspec.structs.replace(entry, digest=digest_of(entry)))
    (folder / FILE_NAME).write_bytes(b"".join(all_lines))


def drop(folder: Path, number: int) -> None:
    all_lines = lines(folder)
    del all_lines[number]
    (folder / FILE_NAME).write_bytes(b"".join(all_lines))


def cut(folder: Path, number: int) -> None:
    (folder / FILE_NAME).write_bytes(b"".join(lines(folder)[:number]))


def tear(folder: Path, _number: int) -> None:
    (folder / FILE_NAME).write_bytes((folder / FILE_NAME).read_bytes()[:-5])


def swap(folder: Path, number: int) -> None:
    all_lines = lines(folder)
    all_lines[number], all_lines[number + 1] = all_lines[number + 1], all_lines[number]
    (folder / FILE_NAME).write_bytes(b"".join(all_lines))


def garbage(folder: Path, number: int) -> None:
    all_lines = lines(folder)
    all_lines[number] = b"{}\n"
    (folder / FILE_NAME).write_bytes(b"".join(all_lines))


@pytest.mark.parametrize(
    ("tamper", "number", "data"),
    [
        (edit, 2, ("3",)),
        (edit, 4, ("5",)),
        (forge, 2, ("4",)),
        (forge, 4, ()),
        (drop, 2, ()),
        (drop, 4, ()),
        (drop, 0, ("2",)),
        (cut, 2, ()),
        (cut, 0, ()),
        (tear, 0, ()),
        (swap, 1, ()),
        (garbage, 3, ()),
    ],
)
def test_every_way_to_tamper_is_found(tmp_path: Path, tamper, number: int, data, expect_message) -> None:
    head = written(tmp_path).head
    tamper(tmp_path, number)
    with pytest.raises(DamagedTrail) as raised:
        verify(tmp_path / FILE_NAME, *head, live=True)
    expect_message(raised.value, *data)


async def test_a_trail_that_was_rewritten_meanwhile_begins_anew_for_all_to_see(
    tmp_path: Path, monkeypatch, steady_clock
) -> None:
    """As long as before and whole in itself: only what the cluster knows shows it. The event log then says it."""
    monkeypatch.setattr(audit, "REPORT_EVERY_S", 0.01)

    async def reported(trail: TrailWriter, known: AuditHead) -> list[bool]:
        said: list[bool] = []
        engine = SimpleNamespace(
            me="n1", fatal_problem="", why_gate_is_closed=None, state=SimpleNamespace(audit={"n1": known})
        )
        shell = SimpleNamespace(
            engine=engine,
            consensus=True,
            machine=SimpleNamespace(on_entry_applied=None),
            time_ms=lambda: 0,
            propose=lambda command, _done: said.append(command.anew),
        )
        keeper = AuditRecorder(shell, trail)  # type: ignore[arg-type]
        keeper.start()
        async with asyncio.timeout(PATIENCE_S):
            while len(said) < 2:
                await asyncio.sleep(0.01)
        await keeper.stop()
        return said

    (tmp_path / "true").mkdir()
    (tmp_path / "false").mkdir()
    first, other = written(tmp_path / "true"), written(tmp_path / "false", begin=50)
    known = AuditHead(sequence=first.head[0], digest=first.head[1], at_ms=0)
    assert other.head[0] == known.sequence
    for folder, anew in (("true", False), ("false", True)):
        trail = TrailWriter(tmp_path / folder / FILE_NAME, "n1", print)
        trail.resume()
        assert (await reported(trail, known))[:2] == [anew, False], folder


def test_rotation_keeps_the_chain_and_the_number_of_files(tmp_path: Path, monkeypatch, expect_message) -> None:
    monkeypatch.setattr(audit_trail, "FILE_BYTES_MAX", 2000)
    for number in range(0, 400, 8):
        trail = written(tmp_path, 8, number)
    assert 5 < len(existing_files(tmp_path / FILE_NAME)) <= 11
    last = verify(tmp_path / FILE_NAME, *trail.head)
    assert last.sequence == 400
    middle = existing_files(tmp_path / FILE_NAME)[3]
    middle.write_bytes(b"".join(middle.read_bytes().splitlines(keepends=True)[:-1]))
    with pytest.raises(DamagedTrail) as raised:
        verify(tmp_path / FILE_NAME, *trail.head)
    expect_message(raised.value, replace={r"(?<= )\d+|(?<=jsonl\.)\d+:\d+": "N"})


def test_a_line_that_a_power_cut_left_half_written_is_cut_off_and_said(tmp_path: Path, expect_message) -> None:
    written(tmp_path)
    with (tmp_path / FILE_NAME).open("ab") as file:
        file.write(b'{"sequence":6,"at')
    trail = written(tmp_path, 1, 5)
    found = list(verified_entries(tmp_path / FILE_NAME))
    assert [e.kind for e in found[-2:]] == ["trail", "request"]
    expect_message(found[-2].what)
    assert verify(tmp_path / FILE_NAME, *trail.head)


def test_a_damaged_trail_is_put_aside_and_a_new_one_begun(tmp_path: Path, expect_message) -> None:
    written(tmp_path)
    garbage(tmp_path, 3)
    warned: list[str] = []
    trail = TrailWriter(tmp_path / FILE_NAME, "n1", warned.append)
    trail.resume()
    trail.start()
    trail.stop()
    expect_message(warned[0])
    assert [e.sequence for e in verified_entries(tmp_path / FILE_NAME)] == [1]
    assert list(tmp_path.glob("*.damaged-*"))


def test_what_cannot_be_written_is_counted_and_said_later(tmp_path: Path, monkeypatch, expect_message) -> None:
    monkeypatch.setattr(audit_trail, "RETRY_S", 0.01)
    folder = tmp_path / "away"
    warned: list[str] = []
    trail = TrailWriter(folder / FILE_NAME, "n1", warned.append)
    trail.resume()
    trail.start()
    trail.record(fact(1))
    wait_until(lambda: warned)
    folder.mkdir()
    trail.record(fact(2))
    trail.stop()
    assert len(warned) == 1
    kept, gap = (entry.what for entry in verified_entries(folder / FILE_NAME))
    assert kept == "thing 2"
    expect_message(gap, "1")


BAD_CHUNK = bad_request("no such chunk")


async def asked(
    path: str, answer: http_server.Response, times: int = 1, body: bytes | Exception | None = b"{}"
) -> list[tuple[str, ...]]:
    kept: list[tuple[str, ...]] = []
    audited = AuditMiddleware(lambda *words: kept.append(words), frozenset({"/v1/moves/check"}))

    class Request(dict):
        method, transport = "POST", None

        def get_extra_info(self, _name):
            return None

        async def read(self):
            if body is None:
                await asyncio.sleep(3600)
            if isinstance(body, Exception):
                raise body
            return body

    async def handler(_request):
        return answer

    for _ in range(times):
        request = Request()
        request.path = path
        await audited.middleware(request, handler)
    return kept


async def test_what_is_taken_down_of_a_request(expect_message) -> None:
    body = b'{"group":"mail","to":"n2","reason":"kernel update","request":"","source":"%s"}' % (b"x" * 5000)
    (kept,) = await asked("/v1/moves", http_server.Response(status=200), body=body)
    _, what, reason, result = kept
    assert "group=mail to=n2" in what and "sha256" in what and "xxxx" not in what
    assert (reason, result) == ("kernel update", "done")
    refusal = http_server.Response(status=409, body=b'{"error":"refused","reasons":["n2 is in standby"]}')
    (kept,) = await asked("/v1/moves", refusal)
    expect_message(kept[3], "409", "n2")
    assert await asked("/v1/moves/check", http_server.Response(status=200)) == []


@pytest.mark.parametrize("body", [None, BAD_CHUNK, b"[" * 9000], ids=["never", "bad", "deep"])
async def test_a_body_that_never_comes_or_is_none_keeps_nothing_up(monkeypatch, body: bytes | Exception | None) -> None:
    """Who was refused could keep every connection to hamaild, and root's orders would find it busy."""
    monkeypatch.setattr("hamail.api.server.server.BODY_WAIT_S", 0.01)
    async with asyncio.timeout(PATIENCE_S):
        (kept,) = await asked("/v1/moves", http_server.Response(status=403), body=body)
    assert kept[1] == "POST /v1/moves" and kept[3].startswith("403")


async def test_who_may_not_act_cannot_flood_the_trail() -> None:
    assert len(await asked("/v1/moves", http_server.Response(status=403), times=200)) == FORBIDDEN_MAX


def test_the_command(tmp_path: Path, expect_message) -> None:
    written(tmp_path)
    away = ["--socket", str(tmp_path / "nothing.sock"), "audit"]
    run = CliRunner()
    shown = run.invoke(cli, [*away, "show", "--last", "2", "--file", str(tmp_path / FILE_NAME)])
    assert shown.exit_code == 0 and "thing 2" not in shown.output
    expect_message(shown.output, "thing 4", "root", "why", "done")
    out = tmp_path / "copy.jsonl"
    assert run.invoke(cli, [*away, "export", "-o", str(out), "--file", str(tmp_path / FILE_NAME)]).exit_code == 0
    assert out.read_bytes() == (tmp_path / FILE_NAME).read_bytes()
    good = run.invoke(cli, [*away, "verify", "--file", str(out)])
    assert good.exit_code == 0
    expect_message(good.output, "1", "5")
    edit(tmp_path, 1)
    bad = run.invoke(cli, [*away, "verify", "--file", str(tmp_path / FILE_NAME)])
    assert bad.exit_code == 1
    expect_message(bad.output, "2")
    none = run.invoke(cli, [*away, "show", "--file", str(tmp_path / "no")])
    assert none.exit_code == 3
