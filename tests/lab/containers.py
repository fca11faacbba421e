"""A lab before hamail is set up: n1 serves mail from Docker's containers, and n2 and n3 are bare.

The two layouts are in `stacks/`. Their image is made of Debian 12's programs, so no registry is needed.
"""

import hashlib
import io
import json
import shutil
import tarfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.lab import cluster, debian, ordinary
from tests.lab.clients import Client, message
from tests.lab.image import Images
from tests.lab.instruments import netns
from tests.lab.lab import Lab, top_folder
from tests.lab.node import Node
from tests.lab.profile import PASSWORD, Profile
from tests.lab.waiting import until

STACKS = Path(__file__).parent / "stacks"
IMAGE = "lab-mail:1"
IMAGE_PACKAGES = ("busybox", "redis-server", "socat")
PROJECT = "/opt/mail"
DISK_BYTES = 192 << 20
OWNER, LEDGER, TEST_ACCOUNT = "alice@example.test", "once@example.test", "probe@example.test"
PASSWORD_FILE = "/root/probe"  # On n1, it holds the password of the test account.
DEFERRED = "deferred@later.test"
SINK_PORT = 2525  # The stack sends all mail for other domains to this port of the lab's client.
PROFILE = Profile(
    "docker",
    users=(OWNER, LEDGER, TEST_ACCOUNT),
    packages=("docker.io", "docker-cli", "docker-compose", "openssh-server"),
    submission=587,
)


@dataclass(frozen=True)
class Layout:
    name: str
    smtp: str  # The name of the container with Postfix.
    imap: str  # The name of the container with Dovecot.
    imap_host: str  # How Postfix reaches Dovecot.
    data_root: str


SINGLE = Layout("single", "mail-server-1", "mail-server-1", "127.0.0.1", "/var/lib/docker")
SEVERAL = Layout("several", "mail-smtp-1", "mail-imap-1", "imap", "/data/docker")
LAYOUTS = {layout.name: layout for layout in (SINGLE, SEVERAL)}


def up(lab: Lab, layout: Layout, storage: str = "lun", disk_bytes: int = DISK_BYTES) -> None:
    """Boot the lab, and start the stack on n1. Its owner gets old mail, and one mail is deferred."""
    archive = image_archive(lab.say)
    lab.up(
        hamail=False,
        furnish=lambda node: _furnish(lab, node, layout),
        profile=PROFILE,
        lun_bytes=disk_bytes,
        storage=storage,
        bare=("n2", cluster.WITNESS),
    )
    first = lab.nodes["n1"]
    shutil.copy(archive, first.root / "root/image.tar")
    first.run(f"docker load -i /root/image.tar && cd {PROJECT} && docker compose up -d", timeout_s=180)
    for port in (25, 143):
        greeting = f"timeout 5 bash -c 'head -1 </dev/tcp/127.0.0.1/{port}'"
        until(lambda ask=greeting: first.run(ask, check=False).stdout, f"the stack greets on port {port}")
    if layout is SEVERAL:
        for user in PROFILE.users:
            entries = [f"passdb/{user}", json.dumps({"password": PASSWORD})]
            first.run(["docker", "exec", "mail-accounts-1", "redis-cli", "mset", *entries])
    owner = client(lab, lab.addresses.v4("n1"))
    ordinary.fill(owner, OWNER)
    owner.send(PROFILE.submission, OWNER, DEFERRED, message(OWNER, DEFERRED, "deferred"))
    until(lambda: (DEFERRED, "deferred") in waiting(first, layout), "a mail is deferred")
    lab.say(f"n1 serves mail from the layout {layout.name}")


def client(lab: Lab, host: str) -> Client:
    return Client(netns(lab, "client"), host, PROFILE)


def waiting(node: Node, layout: Layout) -> list[tuple[str, str]]:
    """Return each recipient of a queued mail, with the name of its queue."""
    listing = node.run(["docker", "exec", layout.smtp, "postqueue", "-j"]).stdout
    mails = map(json.loads, listing.splitlines())
    return sorted((to["address"], mail["queue_name"]) for mail in mails for to in mail["recipients"])


def _furnish(lab: Lab, node: Node, layout: Layout) -> None:
    ordinary.furnish(lab, node, PROFILE)
    options = ["--system-call-filter=keyctl bpf"]  # runc needs both.
    if node.name == "n1":
        # overlay2 cannot stand on the node's own overlay, so Docker's data needs a folder of the host.
        (node.folder / "data/docker").mkdir(parents=True)
        options.append(f"--bind={node.folder}/data:{'/mnt/disk' if layout is SINGLE else '/data'}")
        settings = {"dns": ["127.0.0.1"]}  # Docker would otherwise fall back to public name servers.
        if layout is SINGLE:
            (node.root / "var/lib/docker").mkdir(exist_ok=True)
            cluster.write(node.root / "etc/fstab", "/mnt/disk/docker /var/lib/docker none bind 0 0\n")
        else:
            settings["data-root"] = layout.data_root
        cluster.write(node.root / "etc/docker/daemon.json", json.dumps(settings))
        cluster.write(node.root / PASSWORD_FILE.lstrip("/"), f"{PASSWORD}\n")
        _write_project(lab, node.root / PROJECT.lstrip("/"), layout)
    (node.folder / "options").write_text("\n".join(options))


def _write_project(lab: Lab, project: Path, layout: Layout) -> None:
    for file in (*(STACKS / "common").iterdir(), *(STACKS / layout.name).iterdir()):
        text = file.read_text().replace("@CLIENT@", lab.addresses.v4("client")).replace("@IMAP@", layout.imap_host)
        cluster.write(project / ("" if file.name == "compose.yaml" else "conf") / file.name, text)
    password = f"{{PLAIN}}{PASSWORD}" if layout is SINGLE else ""
    cluster.write(project / "conf/users", "".join(f"{user}:{password}::::::\n" for user in PROFILE.users))


def image_archive(say: Callable[[str], None]) -> Path:
    """Return the file for `docker load`. It is built unless it is cached."""
    images = Images(top_folder() / "images", say, debian.BOOKWORM)
    return images.made_with(IMAGE_PACKAGES, STACKS / "image", "pack.sh", _write_archive) / "image.tar"


def _write_archive(folder: Path) -> None:
    layers = {file.name: file.read_bytes() for file in sorted((folder / "layers").iterdir())}
    digests = [f"sha256:{hashlib.sha256(content).hexdigest()}" for content in layers.values()]
    config = {"architecture": "amd64", "os": "linux", "config": {}, "rootfs": {"type": "layers", "diff_ids": digests}}
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": list(layers)}]
    files = layers | {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    with tarfile.open(folder / "image.tar", "w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    shutil.rmtree(folder / "layers")
