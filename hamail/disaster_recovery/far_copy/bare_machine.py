"""Installs hamail on a machine that has only Debian and SSH, from this server's own installation."""

import re
from typing import NamedTuple

from hamail.admin import local_node
from hamail.admin.ssh.own_login import OwnLogin
from hamail.admin.ssh.wire import harmless
from hamail.services.far.agent import FAR_PLAN
from hamail.system import install_record
from hamail.system.errors import SetupError
from hamail.system.packages import carried_package, dpkg
from hamail.system.text.shell import shell_words

PACKAGE = "hamail"
AFFECTED_UNITS = ("postfix*", "exim4*", "dovecot*", "mariadb*", "mysql*", "postgresql*", "apache2*", "nginx*", "slapd*")
DESCRIBE_SCRIPT = f"""{carried_package.DESCRIBE_SCRIPT}
[ ! -e {install_record.PATH} ] || echo state=installed
[ ! -e {local_node.NODE_CONFIG} ] || echo node=yes
[ ! -e {FAR_PLAN} ] || echo far=yes
echo "name=$(uname -n)"
echo services=$(systemctl list-units --state=running --plain --no-legend {shell_words(*AFFECTED_UNITS)} | cut -d' ' -f1)
"""
VALUE_MAX = 200  # The length to which each part of a description is cut.


class Description(NamedTuple):
    """What a shell can tell about a machine."""

    has_hamail: bool
    is_node: bool = False
    release: str = ""
    is_far_server: bool = False
    architecture: str = ""
    name: str = ""
    services: str = ""  # The running units whose settings or data a far copy may replace.


def describe(login: OwnLogin) -> Description:
    output = login.run_script(DESCRIBE_SCRIPT, PACKAGE, purpose="name its operating system")
    fields = {name: harmless(value, VALUE_MAX) for name, value in re.findall(r"(?m)^(\w+)=(.*)$", output)}
    return Description(
        has_hamail=fields.get("state") == "installed",
        is_node="node" in fields,
        is_far_server="far" in fields,
        release=fields.get("release", ""),
        architecture=fields.get("architecture", ""),
        name=fields.get("name", ""),
        services=fields.get("services", ""),
    )


def signs_of_use(server: str, machine: Description) -> list[str]:
    """Return a warning for the plan if a machine seems to have other work, because it may be the wrong one."""
    if machine.is_far_server or not machine.services:
        return []
    return [
        f"{server} is called {machine.name}, and already runs {machine.services}. Make sure that it is the right "
        "machine, because mail stops there, and the settings and databases of such services may be replaced."
    ]


def require_installable(server: str, machine: Description) -> None:
    """Refuse a machine on which this server's package would not work."""
    if machine.is_node:
        raise SetupError(f"{server} is a node of a cluster, and a far server must be a machine of its own")
    if machine.release != dpkg.release():
        raise SetupError(
            f"{server} runs {machine.release or 'an unknown system'}, but it needs the packages and settings of this "
            f"server, which runs {dpkg.release()}",
            "Install the same release there",
        )
    if PACKAGE not in dpkg.installed_packages():
        raise SetupError(
            f"{server} lacks hamail, which can be copied only if it comes from the Debian package",
            "Install it there as you did here, and repeat the command",
        )
    own = carried_package.architecture_of(PACKAGE)
    if machine.architecture != own:
        raise SetupError(
            f"{server} has another kind of processor ({machine.architecture}), and hamail here is built for {own}",
            f"Install the package for {machine.architecture} there, and repeat the command. "
            "See /usr/share/doc/hamail/docs/05-storage-and-fencing.md",
        )


def install_hamail(login: OwnLogin) -> None:
    """Install hamail there, or finish an interrupted installation. That enables and starts nothing."""
    package = carried_package.repack(PACKAGE)
    login.run_script(carried_package.INSTALL_SCRIPT, str(len(package)), purpose="install hamail", stdin=package)
