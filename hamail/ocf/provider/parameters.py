"""The parameters of `hamail:vip` for a provider. They have no `check` here, because a stop must work without them."""

from hamail.model.provider import COMMANDS_FOLDER, SERVER_NAMES
from hamail.ocf.parameters import Kind, Parameter

PARAMETERS = (
    Parameter(
        name="provider",
        short="the hosting provider that has to move the address",
        long=f"One of {', '.join(SERVER_NAMES)}. Default: none; announcing the address is enough.",
        default="",
    ),
    Parameter(name="servers", short='the name of each node at the provider, as in "n1=4711 n2=4712"', default=""),
    Parameter(name="credentials_file", short="file with the provider's token or password", default=""),
    Parameter(
        name="check_interval_s",
        short="how often each node asks the provider in normal operation, in seconds",
        kind=Kind.INTEGER,
        default="300",
        minimum=10,
    ),
    Parameter(name="move_command", short=f"program in {COMMANDS_FOLDER} that moves the address", default=""),
    Parameter(name="where_command", short="program that prints the server that has the address", default=""),
    Parameter(name="check_command", short="program that tests whether a move would work", default=""),
)
