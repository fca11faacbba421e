"""A real browser for tests and screenshots: headless Chromium, driven over its DevTools pipe."""

import base64
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from tests.steady import PATIENCE_S

NAMES = ("chromium", "chromium-browser", "google-chrome")
OPTIONS = (
    "--headless --remote-debugging-pipe --disable-gpu --disable-quic --no-first-run --disable-background-networking "
    "--disable-component-update --disable-sync --disable-extensions --disable-breakpad --no-proxy-server "
    "--hide-scrollbars --disable-dev-shm-usage"
).split()
ONLY_ADDRESSES = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE 10.88.*"  # loopback and the lab
DESKTOP, PHONE = (1100, 800), (390, 780)
POLL_S = 0.1


def installed() -> str | None:
    return next(filter(None, map(shutil.which, NAMES)), None)


@contextmanager
def started(enter: Callable[[list[str]], list[str]] = list) -> Iterator["Browser"]:
    """`enter` wraps its command line, for example to run it in a lab's network."""
    program = installed()
    assert program, "no browser is installed: tools/setup.sh packages slow"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        words = [program, *OPTIONS, ONLY_ADDRESSES, f"--user-data-dir={profile}"]
        words += ["--no-sandbox"] if os.geteuid() == 0 else []
        # It takes commands on descriptor 3 and answers on 4.
        line = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null', "-", *enter(words)]
        with subprocess.Popen(
            line,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={**os.environ, "HOME": profile},
            start_new_session=True,
        ) as process:
            try:
                yield Browser(process)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


class Browser:
    """One tab. `complaints` has script errors and blocked content, `requested` every URL that it has asked for."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self._unread = b""
        self._count = 0
        self._session: dict[str, str] = {}
        self.complaints: list[str] = []
        self.requested: list[str] = []
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)
        for domain in ("Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")
        self.screen(DESKTOP)

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        self._count += 1
        command = {"id": self._count, "method": method, "params": parameters, **self._session}
        self._process.stdin.write(json.dumps(command).encode() + b"\0")
        self._process.stdin.flush()
        while (message := self._receive()).get("id") != self._count:
            told = message.get("params", {})
            if message["method"] == "Network.requestWillBeSent":
                self.requested.append(told["request"]["url"])
            elif message["method"] == "Runtime.exceptionThrown":
                self.complaints.append(str(told["exceptionDetails"]))
            elif message["method"] == "Log.entryAdded" and told["entry"]["source"] == "security":
                self.complaints.append(told["entry"]["text"])
        assert "error" not in message, f"{method}: {message['error']}"
        return message["result"]

    def _receive(self) -> dict[str, Any]:
        while b"\0" not in self._unread:
            assert select.select([self._process.stdout], [], [], 2 * PATIENCE_S)[0], "the browser hangs"
            more = os.read(self._process.stdout.fileno(), 1 << 20)
            assert more, "the browser has ended"
            self._unread += more
        message, _, self._unread = self._unread.partition(b"\0")
        return json.loads(message)

    def open(self, url: str) -> None:
        answer = self.call("Page.navigate", url=url)
        assert not answer.get("errorText"), f"{url}: {answer['errorText']}"
        self.until("document.readyState == 'complete' && location.href != 'about:blank'")

    def run(self, script: str) -> Any:
        """The value of the script's last expression."""
        answer = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in answer, f"{script}: {answer['exceptionDetails']}"
        return answer["result"].get("value")

    def text(self, selector: str) -> str:
        """What is visible of the first such element."""
        return self.run(_text(selector))

    def until(self, script: str) -> None:
        end_s = time.monotonic() + PATIENCE_S
        while not self.run(script):
            assert time.monotonic() < end_s, f"never true: {script}\n{self.text('body')}\n{self.complaints}"
            time.sleep(POLL_S)

    def until_shown(self, selector: str, words: str) -> None:
        self.until(f"{_text(selector)}.includes({json.dumps(words)})")

    def screen(self, size: tuple[int, int], *, dark: bool = False) -> None:
        width, height = size
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=size == PHONE
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    def screenshot(self, *, whole: bool = True) -> bytes:
        """As PNG: the whole page, or what fits on the screen."""
        more: dict[str, Any] = {}
        if whole:
            size = self.call("Page.getLayoutMetrics")["cssContentSize"]
            more = {"captureBeyondViewport": True, "clip": {**size, "scale": 1}}
        return base64.b64decode(self.call("Page.captureScreenshot", **more)["data"])


def _text(selector: str) -> str:
    return f"(each => each?.checkVisibility() ? each.innerText : '')(document.querySelector({json.dumps(selector)}))"
