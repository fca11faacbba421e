"""A server for restic's REST protocol that can misbehave: `python -m tests.lab.rest_server FOLDER ADDRESS PORT`.

Each subfolder of FOLDER is an ordinary repository. The word in the file FOLDER/mode selects a fault:

- `append-only` refuses to remove anything but locks, and `full` refuses to store anything but locks.
- `slow` takes data at 50 kB/s, `hang` answers nothing, and `hang-prune` stops at the first removal of an index or data.
  While it delays a request, the file FOLDER/busy exists.
"""

import json
import sys
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

SLOW_BYTES_PER_S = 50_000
KINDS = ("data", "index", "keys", "locks", "snapshots")


class Server(ThreadingHTTPServer):
    def __init__(self, folder: Path, address: str = "127.0.0.1", port: int = 0) -> None:
        super().__init__((address, port), Handler)
        self.folder = folder

    @property
    def mode(self) -> str:
        with suppress(FileNotFoundError):
            return (self.folder / "mode").read_text()
        return ""

    def delay(self, mode: str, seconds: float = 3600) -> None:
        end_s = time.monotonic() + seconds
        while self.mode == mode and time.monotonic() < end_s:
            (self.folder / "busy").touch()
            time.sleep(0.05)

    def handle_error(self, *_: object) -> None:
        """Clients are killed on purpose."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def log_message(self, *_: object) -> None:
        pass

    def answer(self, code: int, body: bytes = b"", kind: str = "application/octet-stream") -> None:
        self.send_response(code)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def locate(self) -> tuple[Path, str]:
        self.server.delay("hang")
        repository, kind, name = [*urlsplit(self.path).path.strip("/").split("/"), "", ""][:3]
        return self.server.folder.joinpath(repository, kind, name[:2] if kind == "data" else "", name), kind

    def do_GET(self) -> None:
        path, _ = self.locate()
        if path.is_dir():
            files = [{"name": file.name, "size": file.stat().st_size} for file in path.rglob("*") if file.is_file()]
            self.answer(200, json.dumps(files).encode(), "application/vnd.x.restic.rest.v2")
        elif not path.exists():
            self.answer(404)
        elif wanted := self.headers.get("Range"):
            first, _, last = wanted.removeprefix("bytes=").partition("-")
            self.answer(206, path.read_bytes()[int(first) : int(last) + 1 if last else None])
        else:
            self.answer(200, path.read_bytes())

    do_HEAD = do_GET

    def do_POST(self) -> None:
        path, kind = self.locate()
        size = int(self.headers.get("Content-Length", 0))
        if kind == "data":
            self.server.delay("slow", size / SLOW_BYTES_PER_S)
        if len(body := self.rfile.read(size)) < size:
            return
        if self.server.mode == "full" and kind != "locks":
            self.answer(507)
            return
        if kind:
            path.parent.mkdir(exist_ok=True)
            draft = self.server.folder / f"draft-{id(self)}"
            draft.write_bytes(body)
            draft.replace(path)
        else:
            for name in KINDS:
                (path / name).mkdir(parents=True, exist_ok=True)
        self.answer(200)

    def do_DELETE(self) -> None:
        path, kind = self.locate()
        if kind in ("data", "index"):
            self.server.delay("hang-prune")
        if self.server.mode == "append-only" and kind != "locks":
            self.answer(403)
        else:
            path.unlink(missing_ok=True)
            self.answer(200)


if __name__ == "__main__":
    server = Server(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
    print("listening", flush=True)
    server.serve_forever()
