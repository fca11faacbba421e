"""The key for the far server is replaced once a machine that may have it has lost its place in the cluster."""

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.ssh import keys
from hamail.disaster_recovery.far_copy import key_renewal, link
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError


class Sites:
    server = "far"

    def __init__(self, folder):
        self.store = SimpleNamespace(mounts=[folder])
        self.far = SimpleNamespace(folder="/var/lib/hamail-far", machine=Machine(folder))
        (folder / "root").mkdir()
        self.retired = {}
        state = SimpleNamespace(spec=SimpleNamespace(name="mail"), roster=SimpleNamespace(retired=self.retired))
        self.cluster = Mock(state=lambda: state)
        self.first_key = key_renewal.key_to_enrol(self.store, 0)
        key_renewal.accept_keys(self.far, [self.first_key])
        self.errors = []  # For each request, what is raised after the far server has carried it out.

    def ask(self, _request, public_keys):
        key_renewal.accept_keys(self.far, public_keys)
        if self.errors and (error := self.errors.pop(0)):
            raise error

    def stored_key(self):
        return keys.public_key_of((link.folder_path(self.store) / link.KEY).read_text())

    def accepted_keys(self):
        lines = self.far.machine.path(keys.AUTHORIZED_KEYS).read_text().splitlines()
        assert all(line.startswith('restrict,command="sh /var/lib/hamail-far/gate" ') for line in lines)
        return [" ".join(line.split()[-3:-1]) for line in lines]

    def check(self):
        key_renewal.KeyWatch(self.store, self.cluster).advance(self)


@pytest.fixture
def sites(tmp_path):
    return Sites(tmp_path)


def test_the_key_is_replaced_once_for_each_revocation(sites):
    sites.check()
    assert sites.stored_key() == sites.first_key
    sites.retired["n2"] = int(time.time()) + 600  # This node's clock is behind.
    sites.check()
    new_key = sites.stored_key()
    sites.check()
    assert sites.accepted_keys() == [new_key] == [sites.stored_key()] != [sites.first_key]


@pytest.mark.parametrize("answered", [0, 1])
def test_a_lost_connection_locks_nobody_out_and_the_next_one_finishes(sites, answered):
    sites.retired["n2"] = int(time.time()) + 1
    sites.errors = [*[None] * answered, SetupError("the connection is lost")]
    with pytest.raises(SetupError):
        sites.check()
    assert sites.stored_key() in sites.accepted_keys()
    sites.check()
    assert sites.accepted_keys() == [sites.stored_key()] != [sites.first_key]


def test_far_add_brings_a_new_key_after_a_revocation(sites):
    sites.retired["n2"] = int(time.time()) + 1
    new_key = key_renewal.key_to_enrol(sites.store, sites.retired["n2"])
    assert new_key != sites.first_key
    assert key_renewal.key_to_enrol(sites.store, sites.retired["n2"]) == new_key
