"""Runs the package's scripts with all their paths moved into a temporary folder."""

import re
import subprocess

from tests import ROOT

STATE = ("var/lib/hamail/log/journal", "var/lib/hamail-issuer/state.json", "etc/hamail/pki/node.pem")
MAIL = "srv/mail/box/anna/cur/1"


class System:
    def __init__(self, root):
        self.root = root
        for name in (*STATE, MAIL, "run/systemd/system/unit"):
            self.write(name, "kept")
        self.write("bin/systemctl", f'#!/bin/sh\necho "$1" >>"{root}/systemctl.log"\n')

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)
        (self.root / name).chmod(0o755)

    def run(self, script, *arguments):
        text = (ROOT / "packaging/deb" / script).read_text()
        text = re.sub(r"""(?<=[\s="'>])/(?!dev/null)(?=\w)""", f"{self.root}/", text)
        environment = {"PATH": f"{self.root}/bin:/usr/bin:/bin", "DPKG_ADMINDIR": f"{self.root}/dpkg"}
        return subprocess.run(["sh", "-c", text, script, *arguments], env=environment, check=False).returncode

    def left(self):
        return [name for name in (*STATE, MAIL) if (self.root / name).exists()]
