import pytest

from tests.cluster.dns.support import public, settle
from tests.cluster.world import World
from tests.lab.cluster import MAIL_NODES
from tests.lab.names import CREDENTIALS, RESOURCE, NameServers


@pytest.fixture
def names(world: World) -> NameServers:
    names = NameServers(world.lab.switch, world.lab.folder)
    if not names.folder.exists():
        names.up()
        source = world.source()
        for node in MAIL_NODES:
            table = f"[nodes.{node}]\n"
            source = source.replace(table, f'{table}public_address = "{" ".join(sorted(public(names, node)))}"\n')
        names.install(world.nodes["n1"].root)
        world.nodes["n1"].run(["sh", "-c", "cat >/tmp/new.toml"], input=source + RESOURCE)
        refusal = world.ctl("n1", "config check /tmp/new.toml", code=None)
        assert refusal.returncode and CREDENTIALS in refusal.stdout + refusal.stderr  # n2 lacks the file.
        names.install(world.nodes["n2"].root)
        world.apply(source + RESOURCE)
        settle(world, names)
    return names
