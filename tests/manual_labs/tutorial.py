"""The machines with which docs/04-pair.md begins, and its checks. Nothing here does a step of the set-up."""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.cluster.mail_services.whole_server import WEBMAIL_USER, Belongings
from tests.lab import ordinary, profile, waiting
from tests.lab.clients import Client, Mail, message
from tests.lab.cluster import MAIL_NODES, NODES
from tests.lab.image import PACKAGE_PLACE
from tests.lab.lab import Lab
from tests.manual import labs
from tests.manual.reader import Reader
from tests.manual_labs import protect

PROFILE = profile.load("webmail")
WITHOUT_HAMAIL = f"""set -e
touch /etc/hamail/forget-on-purge
dpkg --force-unsafe-io --purge hamail
rm -rf {PACKAGE_PLACE} /root/pdu
for name in $(grep -o '^hamail[^:]*' /etc/passwd); do userdel $name; done
for name in $(grep -o '^hamail[^:]*' /etc/group); do groupdel $name; done
"""
# The lab's agent stands in for Debian's, which also needs telnet. `test_ispmail` has `init` install an agent.
STAND_IN_AGENT = "mv /usr/sbin/fence_lab /usr/sbin/fence_apc; ln -s false /usr/bin/telnet"


@dataclass
class Users:
    """What the users must find after each move, and what the administrator's chat has received."""

    belongings: Belongings
    mails: dict[str, dict[int, Mail]]
    chat: Path
    chat_bytes_read: int = 0


_users: dict[str, Users] = {}  # by the lab's name


def mails_of(client: Client) -> dict[str, dict[int, Mail]]:
    return {name: folder.mails for name, folder in client.folders(WEBMAIL_USER).items()}


def furnish_workstation(lab: Lab) -> None:
    """n4 has the result of `make deb`, and root's login on the others. At a second address, it is the backup server."""
    desk = lab.nodes["n4"]
    shutil.copytree(desk.root / PACKAGE_PLACE.lstrip("/"), desk.root / "root/dist")
    desk.run(f"ip address add {lab.addresses.vip.rpartition('.')[0]}.15/24 dev eth0")
    desk.run(f"useradd -m vault; echo vault:{protect.PASSWORD} | chpasswd")
    key = desk.run("ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cat /root/.ssh/id_ed25519.pub").stdout
    for name in NODES:
        lab.nodes[name].run("mkdir -p /root/.ssh; cat >>/root/.ssh/authorized_keys", input=key)
        desk.run(f"ssh-keyscan -T 60 {lab.addresses.v4(name)} >>/root/.ssh/known_hosts")


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    ordinary.up(lab, PROFILE, bare=True, newcomer=True)
    for node in lab.nodes.values():
        node.run(f"{protect.NEW_HOST_KEY}; systemctl restart ssh")
    furnish_workstation(lab)
    for name in NODES:
        lab.nodes[name].run(WITHOUT_HAMAIL, timeout_s=labs.PATIENCE_S)
    for name in MAIL_NODES:
        lab.nodes[name].run(STAND_IN_AGENT)
    lab.nodes["n1"].run("wipefs -aq /dev/lun")
    belongings = Belongings(lab)
    belongings.add(lab.nodes["n1"])
    with protect.surroundings(lab) as chat:
        _users[lab.name] = Users(belongings, mails_of(ordinary.clients(lab, PROFILE, floating=False)[0]), chat)
        yield


def translate(reader: Reader) -> None:
    """Gives the reader the lab's secrets and test account. The fence agent has the name that the page shows."""
    reader.replacements = [pair for pair in reader.replacements if "fence_apc" not in pair[0]]
    reader.step_replace("PDU-PASSWORD", reader.lab.pdu_password_file.read_text().strip())
    reader.step_replace("WEBHOOK-URL", protect.webhook_url(reader.lab))
    reader.step_replace("hamail-test@", "bob@")


def no_step_is_open(reader: Reader) -> None:
    def states() -> set[str]:
        listing = json.loads(reader.lab.run("n3", "hamailctl protect --json").stdout)
        return {step["state"] for step in listing["steps"]}

    waiting.until(lambda: states() == {"done"}, "every step is done")


def users_work(reader: Reader, active: str) -> None:
    users_find_everything(reader, active)
    users = _users[reader.lab.name]
    client = ordinary.clients(reader.lab, PROFILE, floating=True)[0]
    client.send(PROFILE.submission, WEBMAIL_USER, WEBMAIL_USER, message(WEBMAIL_USER, WEBMAIL_USER, "to-myself"))
    waiting.until(lambda: mails_of(client) != users.mails, "the mail has arrived")
    users.mails = mails_of(client)
    users.belongings.add(reader.lab.nodes[active])
    users.chat_bytes_read = users.chat.stat().st_size


def users_find_everything(reader: Reader, active: str) -> None:
    users = _users[reader.lab.name]
    users.belongings.check(reader.lab.nodes[active])
    assert mails_of(ordinary.clients(reader.lab, PROFILE, floating=True)[0]) == users.mails
    waiting.until(lambda: b"MOVED" in users.chat.read_bytes()[users.chat_bytes_read :], "the chat has heard of it")
