"""A silent MariaDB primary is freed by closing only those connections whose other end has vanished."""

import subprocess
import sys

import pytest

from tests import ROOT

SCRIPT = """
import socket, sys
from hamail.services.mariadb import primary as mariadb_primary
from tests.unit.services.support import sh, until

here, gone, mask = sys.argv[1:]
family = socket.AF_INET6 if ":" in here else socket.AF_INET
sh("ip", "link", "set", "lo", "up")
sh("ip", "link", "add", "void", "up", "type", "veth", "peer", "name", "end")
sh("ip", "link", "set", "end", "up")
for address in (here, gone):
    sh("ip", "address", "add", f"{address}/{mask}", "dev", "lo", "nodad")

def connect(listener, source):
    client = socket.create_connection((here, listener.getsockname()[1]), source_address=(source, 0))
    return listener.accept()[0], client

database, other = (socket.create_server((here, port), family=family) for port in (3306, 25))
dead, alive, unrelated = connect(database, gone), connect(database, here), connect(other, gone)
sh("ip", "address", "del", f"{gone}/{mask}", "dev", "lo")
sh("ip", "route", "add", gone, "dev", "void")
mariadb_primary.configured_port = lambda: "3306"
mariadb_primary.DEAD_AFTER_RESENDS = 100
for ours, _ in (dead, alive, unrelated):
    ours.send(b"heartbeat")

def is_open(connection):
    return connection[0].getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == 1

mariadb_primary.close_dead_connections()
assert is_open(dead), "a few lost packets are no reason"
mariadb_primary.DEAD_AFTER_RESENDS = 2
until(lambda: mariadb_primary.close_dead_connections() or not is_open(dead))
assert is_open(alive) and is_open(unrelated)
""".lstrip()


@pytest.mark.slow
@pytest.mark.privileged
@pytest.mark.needs("ss")
@pytest.mark.parametrize("addresses", [("10.9.7.1", "10.9.7.2", "32"), ("fd00::1", "fd00::2", "128")], ids=["4", "6"])
def test_only_the_dead_connection_to_the_database_is_closed(addresses) -> None:
    command = ["unshare", "--net", sys.executable, "-c", SCRIPT, *addresses]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
