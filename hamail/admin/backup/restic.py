"""Runs restic as a child process: passes on its progress, ends it if it hangs, and explains its errors."""

import json
import os
import re
import select
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from hamail.admin.mail_store.store import Progress
from hamail.system.errors import SetupError
from hamail.system.programs import read_head

TICK_S = 0.5
LAST_WORDS_S = 3  # How long an interrupted restic gets to remove its lock.
WORK_BYTES = 16 << 10  # restic reads and writes less than this while it only waits or renews its lock.
# restic 0.18 would try for 15 minutes to open a repository that does not answer, or to write to a full one.
_HOPELESS = re.compile(rb"(?im)^(?:stat\(<config.*retrying|save\(.*retrying.*(?:\(507\)|\(413\)|no space|quota))")
RETRIES_MAX = 3
ERROR_BYTES_MAX = 16 << 20
_PROGRESS = re.compile(rb'(?m)^(?:.*"message_type":"status".*"percent_done":([\d.e-]+)|\[[\d:]+\] +([\d.]+)%).*\n')
# Each kind of error has restic's words for it, our words, and a hint. The first kind that matches counts.
ERRORS = {
    "full": (
        r"no space left|quota exceeded|insufficient storage|\(507\)|\(413\)",
        "is full, or the disk of restic's cache is",
        "Make room, or keep fewer backups",
    ),
    "password": (
        r"wrong password|\(401\)|401 unauthorized|permission denied \(|access key id|signature we calculated",
        "does not accept the password or key",
        "Compare the secret with the copy that you keep elsewhere",
    ),
    "locked": (
        r"already locked",
        "is locked",
        "Try again later. The lock of a process that has died is removed after 30 minutes",
    ),
    "unreachable": (
        r"dial tcp|connection (refused|reset|lost)|timeout|sftp session|ssh command exited|x509|\(50[234]\)"
        r"|host key verification|resolve hostname|ssh: connect",
        "cannot be reached",
        "Check the network and the repository's server",
    ),
    "missing": (
        r"unable to open config file(?!.*(denied|403))|repository does not exist",
        "does not exist",
        "Check the address, and that its disk is mounted",
    ),
    "damaged": (
        r"ciphertext|contains errors|invalid data|not found in (repo|index)|(hash|id) does not match|damaged"
        r"|load\(<(data|index|snapshot)|unexpected eof|circuit breaker|nonce is invalid",
        "is damaged",
        "Run restic check --read-data, and follow its advice",
    ),
    "other": (r"", "cannot be used", ""),
}


class RepositoryError(SetupError):
    """`kind` is one of password, missing, unreachable, locked, full, damaged, restic, secret and other."""

    def __init__(self, kind: str, reason: str, hint: str = "") -> None:
        super().__init__(reason, hint)
        self.kind = kind


class Outcome(NamedTuple):
    code: int | None  # This is None if restic was ended because it did not get on.
    output: bytes
    errors: str


def without_password(text: str) -> str:
    """Hide the password of each address in the text, and the part of one that restic quotes if it cannot parse it."""
    return re.sub(r"(://[^\s:/]*):.*@", r"\1:***@", re.sub(r"(invalid (port|URL escape)) \".*\"", r"\1", text))


def _plain(line: str) -> str:
    """Return the text of a line that restic may have printed as JSON."""
    with suppress(ValueError, KeyError, TypeError):
        message = json.loads(line)
        return str(message.get("error", message)["message"]) if isinstance(message, dict) else line
    return line


def explain(address: str, outcome: Outcome) -> RepositoryError:
    """Return the error for a failed run, with the line in which restic names the cause."""
    errors = re.sub(r"(?m)^\S+\n\t\S+:\d+$", "", outcome.errors)  # restic 0.14 adds a stack trace to some errors.
    lines = [line.strip() for given in errors.splitlines() for line in _plain(given).splitlines()]
    lines = [
        line for line in lines if line and not re.search(r"signal \w+ received|context canceled|There were \d", line)
    ]
    kind = next(kind for kind, row in ERRORS.items() if re.search(row[0], "\n".join(lines), re.IGNORECASE))
    pattern = ERRORS[kind][0] or "^Fatal"
    cause = next((line for line in lines if re.search(pattern, line, re.IGNORECASE)), "".join(lines[-1:]))
    if outcome.code is None and kind == "other":
        kind = "unreachable"
        cause = cause or "it has stopped answering"
    cause = re.sub(r"^Fatal: |^.* retrying after \S+ ", "", without_password(cause))[:300]
    _, words, hint = ERRORS[kind]
    return RepositoryError(kind, f"the repository {address} {words} ({cause or f'exit code {outcome.code}'})", hint)


@contextmanager
def memory_file(text: str) -> Iterator[str]:
    """Yield the path of a file that stays in memory, so that a kill cannot leave a key behind."""
    with os.fdopen(os.memfd_create("hamail"), "w") as file:
        os.fchmod(file.fileno(), 0o600)
        print(text.strip(), file=file, flush=True)
        yield f"/proc/{os.getpid()}/fd/{file.fileno()}"


def _connection_options(secret: Mapping[str, str], files: ExitStack, ssh_log: str) -> list[str]:
    """Return restic's options for a private CA or for SFTP, so that the secret alone is enough to connect."""
    address = secret["RESTIC_REPOSITORY"]
    if not address.startswith("sftp:"):
        return ["--cacert", files.enter_context(memory_file(secret["HAMAIL_CA"]))] if secret.get("HAMAIL_CA") else []
    words = ["ssh", "-oBatchMode=yes", "-oConnectTimeout=30", "-oServerAliveInterval=30", "-E", ssh_log]
    if address.startswith("sftp://"):
        login = urlsplit(address).netloc
        if port := re.search(r":(\d+)$", login):
            login = login[: port.start()]
            words = [*words, "-p", port[1]]
    else:
        login = address.split(":")[1]
    if key := secret.get("HAMAIL_SSH_KEY"):
        words += ["-F/dev/null", "-oIdentitiesOnly=yes", "-i", files.enter_context(memory_file(key))]
    if hosts := secret.get("HAMAIL_SSH_HOSTS"):
        words += ["-oStrictHostKeyChecking=yes", "-oUpdateHostKeys=no"]
        words += [f"-oUserKnownHostsFile={files.enter_context(memory_file(hosts))}"]
    return ["-o", "sftp.command=" + shlex.join([*words, "-s", "--", re.sub(r"[][]", "", login), "sftp"])]


def run(
    words: Sequence[str | Path], environment: Mapping[str, str], patience_s: float, step: str, progress: Progress
) -> Outcome:
    """Run restic until it ends, or has done no work for `patience_s`. No process is left, even after Ctrl-C."""
    with ExitStack() as files:
        ssh_log = files.enter_context(memory_file(""))  # restic may end before it has passed on why ssh has failed.
        try:
            child = subprocess.Popen(
                ["restic", *_connection_options(environment, files, ssh_log), *words],
                env={name: value for name, value in environment.items() if not name.startswith("HAMAIL_")},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd="/",
                start_new_session=True,
            )
        except FileNotFoundError:
            raise RepositoryError("restic", "restic is not installed", "Install it: apt install restic") from None
        assert child.stdout and child.stderr
        with child.stdout, child.stderr:
            try:
                outcome = _follow(child, child.stdout.fileno(), child.stderr.fileno(), patience_s, step, progress)
                return outcome._replace(errors=Path(ssh_log).read_text(errors="replace").lstrip() + outcome.errors)
            finally:
                for number in (signal.SIGINT, signal.SIGKILL):
                    with suppress(ProcessLookupError, subprocess.TimeoutExpired, KeyboardInterrupt):
                        if child.returncode is None:  # SIGINT spares ssh, through which restic removes its lock.
                            (os.kill if number == signal.SIGINT else os.killpg)(child.pid, number)
                            child.wait(LAST_WORDS_S)


def _follow(
    child: "subprocess.Popen[bytes]", stdout: int, stderr: int, patience_s: float, step: str, progress: Progress
) -> Outcome:
    received = {stdout: bytearray(), stderr: bytearray()}
    pipes = [stdout, stderr]
    printed = 0
    work = 0
    worked_at = time.monotonic()
    share = ""
    while True:
        ended = child.poll() is not None
        ready = select.select(pipes, [], [], 0 if ended else TICK_S if pipes else 0.01)[0]
        for pipe in ready:
            if not (data := os.read(pipe, 1 << 16)):
                pipes.remove(pipe)
            received[pipe] += data
            printed += len(data)
        del received[stderr][:-ERROR_BYTES_MAX]
        if stdout in ready and (found := _PROGRESS.findall(received[stdout]) if step else []):
            share = f": {float(found[-1][1] or 100 * float(found[-1][0])):.0f}%"
            received[stdout] = bytearray(_PROGRESS.sub(b"", received[stdout]))
        progress(step + share if step else "Reading the repository")
        counters = re.findall(r"(?m)^(?:rchar|wchar|read_bytes): (\d+)", read_head(Path(f"/proc/{child.pid}/io")))
        if (done := sum(map(int, counters)) - printed) > work + WORK_BYTES or not counters:
            work = done
            worked_at = time.monotonic()
        retries = len(_HOPELESS.findall(received[stderr][-WORK_BYTES:]))
        if (ended and not ready) or time.monotonic() - worked_at > patience_s or retries > RETRIES_MAX:
            return Outcome(child.returncode, bytes(received[stdout]), received[stderr].decode(errors="replace"))
