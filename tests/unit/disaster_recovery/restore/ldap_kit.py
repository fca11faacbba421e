"""A real OpenLDAP in a room."""

import subprocess
from pathlib import Path

from tests.unit.services.support import until

SUFFIX = "cn=accounts"
ADMIN = ("-x", "-D", f"cn=admin,{SUFFIX}", "-w", "secret")
SETTINGS = """objectclass ( 1.1.1 NAME 'account' SUP top STRUCTURAL MUST cn )
serverID {server}
modulepath /usr/lib/ldap
moduleload back_mdb
moduleload syncprov
database mdb
suffix {suffix}
rootdn cn=admin,{suffix}
rootpw secret
directory {folder}
{role}
"""


class Directory:
    def __init__(self, name: str, server: int, role: str) -> None:
        self.url = f"ldapi://%2Frun%2F{name}.socket"
        self._settings = Path(f"/etc/ldap/{name}.conf")
        folder = Path("/var/lib/ldap" if name == "slapd" else f"/var/lib/{name}")
        folder.mkdir()
        self._settings.parent.mkdir(exist_ok=True)
        self._settings.write_text(SETTINGS.format(server=server, suffix=SUFFIX, folder=folder, role=role))
        self.start()

    def start(self) -> None:
        self._slapd = subprocess.Popen(["slapd", "-d", "0", "-f", self._settings, "-h", self.url])
        until(lambda: not subprocess.run(["ldapwhoami", "-xH", self.url], capture_output=True, check=False).returncode)

    def stop(self) -> None:
        self._slapd.terminate()
        self._slapd.wait()

    def add(self, name: str, parent: str = f",{SUFFIX}") -> None:
        entry = f"dn: cn={name}{parent}\nobjectClass: account\ncn: {name}\n"
        subprocess.run(
            ["ldapadd", "-H", self.url, *ADMIN], input=entry, text=True, check=True, stdout=subprocess.DEVNULL
        )

    def names(self) -> set[str]:
        words = ["ldapsearch", "-xLLL", "-H", self.url, "-b", SUFFIX, "-s", "one", "cn"]
        lines = subprocess.run(words, capture_output=True, text=True, check=False).stdout.splitlines()
        return {line.removeprefix("cn: ") for line in lines if line.startswith("cn: ")}
