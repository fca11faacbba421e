"""Runs the Redfish emulator of sushy-tools for one server: `python -m tests.lab.redfish_emulator FOLDER ADDRESS HOOK`.

The emulator's own drivers switch libvirt guests or nothing, so its fake driver is made to call the hook (`boards.py`).
"""

import subprocess
import sys
from pathlib import Path

import bcrypt
from sushy_tools.emulator.main import app
from sushy_tools.emulator.resources.systems import fakedriver

from tests.lab.boards import PASSWORD, REDFISH_PORT, USER

POWER_STATES = {"power:0": "Off", "power:1": "On"}
RESET_TYPES = {"ForceOff": "0", "On": "1"}


class HookDriver(fakedriver.FakeDriver):
    def get_power_state(self, identity: str) -> str:
        self.uuid(identity)  # This raises an error for an unknown system.
        return POWER_STATES[self._call_hook("get", "power")]

    def set_power_state(self, identity: str, state: str) -> None:
        self.uuid(identity)
        self._call_hook("set", "power", RESET_TYPES[state])

    def _call_hook(self, *words: str) -> str:
        return subprocess.check_output([self._config["HOOK"], *words], text=True).strip()


def main() -> None:
    folder, address, hook = sys.argv[1:]
    accounts = Path(folder, "accounts")
    digest = bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(rounds=4))
    accounts.write_text(f"{USER}:{digest.decode()}\n")
    fakedriver.FakeDriver = HookDriver
    settings = {
        "SUSHY_EMULATOR_FAKE_DRIVER": True,
        "SUSHY_EMULATOR_STATE_DIR": folder,
        "SUSHY_EMULATOR_AUTH_FILE": str(accounts),
        "HOOK": hook,
    }
    app.configure(extra_config=settings)
    app.run(host=address, port=REDFISH_PORT, ssl_context=(f"{folder}/certificate.pem", f"{folder}/key.pem"))


if __name__ == "__main__":
    main()
