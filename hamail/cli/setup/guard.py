"""Restart mail if `hamailctl init` or `join` is killed.

A systemd unit runs this program during the set-up. The program waits for the lock that `init` or `join` holds, so it
continues only when that command has ended.
"""

import sys
from functools import partial

from hamail.admin.setup.migration import service_control
from hamail.admin.setup.migration.progress_record import RecordStore
from hamail.admin.setup.migration.service_control import machine_with_long_timeouts
from hamail.admin.setup.migration.steps import Migration
from hamail.admin.setup.node_provisioning import ETC
from hamail.api.client import ControlClient
from hamail.cli.setup import shared_steps
from hamail.system.errors import SetupError


def main() -> None:
    machine = machine_with_long_timeouts()
    records = RecordStore(ETC)
    try:
        with records.locked(wait=True):
            if record := records.load():
                migration = Migration(machine, records, record)
                if (
                    why := migration.recover(partial(shared_steps.wait_for_first_start, ControlClient()))
                    or migration.failure
                ):
                    sys.stderr.write(f"hamail could not start mail: {why}\n")
            service_control.remove_mail_recovery_unit(machine)
    except (SetupError, OSError) as error:
        sys.exit(f"Mail could not be brought back: {error}. Correct that, then repeat the interrupted command")


if __name__ == "__main__":
    main()
