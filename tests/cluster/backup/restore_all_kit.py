"""What the tests in `test_restore_all` share with other tests."""

import re
from pathlib import Path

from tests.cluster.backup.restored_pair import Site
from tests.cluster.conftest import SAY
from tests.lab.image import SOURCE
from tests.lab.lab import Lab
from tests.lab.waiting import until
from tests.profiles import administrator


class BareLab(Lab):
    """Its nodes have a profile's packages with Debian's own settings. Addresses and PDU are those of an old lab."""

    def __init__(self, old: Lab) -> None:
        super().__init__(f"{old.name[:-1]}n", **SAY)
        self._old_number, self._password = old._state()["number"], old.pdu_password_file.read_text()

    def _claim_number(self) -> int:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._save(number=self._old_number)
        return self._old_number

    def start_server(self, name: str, *arguments: str) -> None:
        self.pdu_password_file.write_text(self._password)
        super().start_server(name, *arguments)

    def build(self, *arguments: object) -> list[Path]:
        installed, _configured, *below = super().build(*arguments)
        return [installed, *below]


def documented_steps() -> list[tuple[str, str]]:
    section = (SOURCE / "docs/11-emergencies.md").read_text().partition("### A pair is lost\n")[2].partition("\n#")[0]
    steps = re.findall(r"(?m)^(n\d)# (.*)", section)
    assert steps
    return steps


def follow_the_manual(site: Site) -> None:
    said = ""
    for name, shown in documented_steps():
        command = shown
        if "..." in command or "DATE" in command:
            command = re.findall(rf"(?m)^  ({' '.join(command.split()[:2])} .*)", said)[-1]
        elif "TOKEN" in command:
            command = re.findall(rf"hamailctl join \S+ {command.split()[-1]}", said)[-1]
        elif "backup run" in command:
            until(lambda: site.ctl("is-active mail", code=None, node=site.lab.nodes["n1"]).returncode == 0, "mail runs")
            site.until_whole()
        command = command.replace("/dev/mapper/mail", "/dev/lun").replace("mkfs.ext4", "mkfs.ext4 -F -i 4096")
        asks = re.match("hamailctl (restore|init|join|config)", command)
        if "doctor" in command:
            administrator.check_doctor(site.lab, "n1", "")
        else:
            said += administrator.run(site.lab, name, command + " --yes" * bool(asks))
