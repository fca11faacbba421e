"""A read-only registry on the lab's client. It serves the images of an archive from `docker save`."""

import hashlib
import json
import tarfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.lab.instruments import netns
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab

PORT = 5000
OCI = "application/vnd.oci.image"


def address(lab: Lab) -> str:
    return f"{lab.addresses.v4('client')}:{PORT}"


def _contents(archive: Path) -> tuple[dict[str, bytes], list[str]]:
    """Return all blobs and manifests by their digests, and the digests of the manifests."""
    blobs: dict[str, bytes] = {}

    def add(content: bytes, kind: str) -> dict[str, object]:
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        blobs[digest] = content
        return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": len(content)}

    manifests = []
    with tarfile.open(archive) as files:
        for image in json.load(files.extractfile("manifest.json")):
            config = add(files.extractfile(image["Config"]).read(), "config.v1+json")
            layers = [add(files.extractfile(name).read(), "layer.v1.tar") for name in image["Layers"]]
            manifest = {"schemaVersion": 2, "mediaType": f"{OCI}.manifest.v1+json", "config": config, "layers": layers}
            manifests.append(add(json.dumps(manifest).encode(), "manifest.v1+json")["digest"])
    return blobs, manifests


@contextmanager
def serving(lab: Lab, archive: Path) -> Iterator[list[str]]:
    """Serve the images during the block, and yield the names under which Docker can pull them."""
    blobs, manifests = _contents(archive)

    class Request(BaseHTTPRequestHandler):
        def do_HEAD(self) -> bytes:
            digest = self.path.rpartition("/")[2]
            content = blobs.get(digest, b"")
            self.send_response(200 if content or self.path == "/v2/" else 404)
            self.send_header("Content-Type", f"{OCI}.manifest.v1+json" if digest in manifests else "application/x-tar")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            return content

        def do_GET(self) -> None:
            self.wfile.write(self.do_HEAD())

        def log_message(self, *_: object) -> None:
            pass

    with in_netns(netns(lab, "client")):
        server = ThreadingHTTPServer((lab.addresses.v4("client"), PORT), Request)
    with server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield [f"{address(lab)}/images@{digest}" for digest in manifests]
        finally:
            server.shutdown()
