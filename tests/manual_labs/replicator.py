"""Two servers whose Dovecot 2.3 replicate to each other, for chapter 12."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from tests.cluster.far_copy.far_copy_kit import REFUSED, command
from tests.cluster.far_copy.handover_kit import answers
from tests.cluster.single import kit
from tests.lab import ordinary, profile, waiting
from tests.lab.clients import Client, Folder, message
from tests.lab.instruments import netns
from tests.lab.lab import Lab
from tests.manual import labs
from tests.manual.reader import Reader

_MDBOX = profile.load("tls-only")
PROFILE = replace(_MDBOX, packages=(*_MDBOX.packages, "openssh-server"))
USER = PROFILE.users[0]
FILE = "/etc/dovecot/conf.d/90-replication.conf"
SETTINGS = """mail_plugins = $mail_plugins notify replication
doveadm_password = replicate
service doveadm {
  inet_listener {
    port = 12345
  }
}
service replicator {
  process_min_avail = 1
  unix_listener replicator-doveadm {
    mode = 0600
    user = vmail
  }
}
service aggregator {
  fifo_listener replication-notify-fifo {
    user = vmail
  }
  unix_listener replication-notify {
    user = vmail
  }
}
plugin {
  mail_replica = tcp:PARTNER:12345
}
"""
Accounts = dict[str, dict[str, Folder]]
_expected: Accounts = {}


def client_of(lab: Lab, node: str) -> Client:
    return Client(netns(lab, "client"), lab.addresses.v4(node), PROFILE)


def accounts(lab: Lab, node: str) -> Accounts:
    """What mail programs see on this server. The next UID is left out, because hamail's test mail uses one up."""
    client = client_of(lab, node)
    return {
        user: {name: folder._replace(uidnext=0) for name, folder in client.folders(user).items()}
        for user in PROFILE.users
    }


def inbox_size(lab: Lab, node: str) -> int:
    return len(client_of(lab, node).folders(USER)["INBOX"].mails)


def deliver(lab: Lab, node: str, subject: str) -> None:
    before = inbox_size(lab, node)
    client_of(lab, node).send(PROFILE.smtp, USER, USER, message(USER, USER, subject))
    waiting.until(lambda: inbox_size(lab, node) > before, f"{node} has delivered the mail")


def replicate(lab: Lab, node: str, partner: str) -> None:
    settings = SETTINGS.replace("PARTNER", lab.addresses.v4(partner))
    lab.nodes[node].run(f"cat >{FILE}; systemctl restart dovecot", input=settings)


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    ordinary.up(lab, PROFILE)
    kit.allow_ssh(lab, "n2")
    replicate(lab, "n2", "n1")
    replicate(lab, "n1", "n2")
    for user in PROFILE.users:
        lab.nodes["n1"].run(f"doveadm sync -u {user} -d -l 60", timeout_s=labs.PATIENCE_S)
    for node in ("n1", "n2"):
        deliver(lab, node, f"through-{node}")
        waiting.until(lambda: accounts(lab, "n1") == accounts(lab, "n2"), "the replicator has copied the mail")
    yield


def fall_behind(reader: Reader) -> None:
    """Gives n2 a mail of which the replicator knows nothing, so that only the guide's last sync brings it to n1."""
    lab = reader.lab
    for node in (lab.nodes["n1"], lab.nodes["n2"]):
        waiting.until(lambda: USER not in node.run("doveadm replicator dsync-status").stdout, "no sync is running")
    lab.nodes["n2"].run(f"doveadm -o mail_plugins= save -u {USER}", input=message(USER, USER, "late").decode())
    _expected.update(accounts(lab, "n2"))
    assert inbox_size(lab, "n2") == inbox_size(lab, "n1") + 1


def old_mail_is_refused(reader: Reader) -> None:
    command(reader.lab.nodes["n1"], f"far add {reader.lab.addresses.v4('n2')} --yes", REFUSED)


def nothing_is_lost(reader: Reader, node: str) -> None:
    lab = reader.lab
    assert accounts(lab, node) == _expected
    assert [name for name in ("n1", "n2") if answers(lab, lab.addresses.v4(name), PROFILE.imap)] == [node]


def comes_back(reader: Reader) -> None:
    lab = reader.lab
    replicate(lab, "n1", "n2")
    done = lab.nodes["n1"].run("hamailctl doctor --only dovecot", check=False, timeout_s=labs.PATIENCE_S)
    print(done.stdout, file=reader.transcript)
    assert "mail_replica" in done.stdout, done
