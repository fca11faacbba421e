"""The accounts that a full restore adds to OpenLDAP reach its replicas, such as the one on the far server."""

import pytest

from hamail.services.companions import openldap
from tests.unit.disaster_recovery.backup.room import inside
from tests.unit.disaster_recovery.restore.ldap_kit import ADMIN, SUFFIX, Directory
from tests.unit.services.support import sh, until


def replica_follows(server: int) -> list[str]:
    main = Directory("slapd", server, "overlay syncprov")
    following = f'syncrepl rid=1 provider={main.url} type=refreshAndPersist retry="1 +" searchbase={SUFFIX}'
    replica = Directory("replica", 0, following)
    main.add("accounts", parent="")
    for name in ("anna", "bob"):
        main.add(name)
    until(lambda: replica.names() == {"anna", "bob"})
    saved = openldap.dump(SUFFIX)
    sh("ldapdelete", "-H", main.url, *ADMIN, f"cn=bob,{SUFFIX}")
    until(lambda: replica.names() == {"anna"})
    main.stop()
    assert openldap.may_have_replicas(openldap.dump(SUFFIX))
    assert openldap.add_missing(saved)
    main.start()
    main.add("carol")
    until(lambda: "carol" in replica.names())
    until(lambda: replica.names() == main.names())
    return sorted(replica.names())


@pytest.mark.slow
@pytest.mark.parametrize("server", [0, 17])
def test_a_replica_gets_the_entries_that_a_restore_adds(server):
    assert inside(replica_follows, server, disk_mb=8, suite="") == ["anna", "bob", "carol"]
