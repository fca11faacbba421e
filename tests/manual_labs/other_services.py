"""A pair with sync, whose rspamd, Redis, Roundcube and OpenLDAP still run on each server for itself."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.lab import profile
from tests.lab.lab import Lab
from tests.manual import labs
from tests.profiles import administrator

LOGIN = "cp /etc/ssh/ssh_host_ed25519_key /root/.ssh/id_ed25519; echo StrictHostKeyChecking no >/root/.ssh/config"


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    labs.server(lab, "webmail")
    administrator.make_pair(lab, profile.load("webmail"), options=["--detection", "10s"])
    labs.settle(lab, "n1")
    lab.run("n1", f"mkdir -p /root/.ssh; {LOGIN}")
    lab.run("n2", "mkdir -p /root/.ssh; cat /etc/ssh/ssh_host_ed25519_key.pub >>/root/.ssh/authorized_keys")
    administrator.run(lab, "n1", f"hamailctl sync enable {lab.addresses.v4('n2')} --manual --yes")
    lab.run("n1", "sed -i 's/Roundcube Webmail/Changed/' /etc/roundcube/config.inc.php")
    yield
