"""The name servers for chapter 6."""

from tests.lab.cluster import MAIL_NODES
from tests.lab.names import NAME, ZONE, NameServers
from tests.manual import labs
from tests.manual.reader import Reader


def serve(reader: Reader) -> None:
    """Start the servers, and give the mail servers their public addresses."""
    names, world = NameServers(reader.lab.switch, reader.lab.folder).up(), labs.world_of(reader.lab)
    reader.step_replace("example.org", ZONE)
    reader.step_replace("10.0.0.53", names.v4("ns1"))
    reader.step_replace("SECRET-IN-BASE64", names.secret())
    source = world.source()
    for node in MAIL_NODES:
        source = source.replace(f"[nodes.{node}]\n", f'[nodes.{node}]\npublic_address = "{names.v4(node)}"\n')
    world.apply(source)


def give_away(reader: Reader) -> None:
    NameServers(reader.lab.switch, reader.lab.folder).add(
        f"_hamail.{NAME}", "TXT", '"cluster=example group=mail epoch=41"'
    )
    reader.step_run("n1", "hamailctl restart mail name --yes")
