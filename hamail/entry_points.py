"""The fixed names by which hamail's helper programs are started.

Units, authorized_keys, the far server's gate and other machines run `hamail-run NAME`. A running process starts its
children by the same names, because an upgrade may have replaced its code on disk. So a module can move freely, but a
released name must stay, with its arguments.
"""

import sys
from enum import Enum

# Every installation has the launcher at this path. It is not on the PATH, because people do not type it.
LAUNCHER = "/usr/lib/hamail/bin/hamail-run"
# Both -I and -P keep the working directory out of sys.path, since other users may be able to write to it.
PYTHON = (sys.executable, "-I" if sys.flags.isolated else "-P")


class EntryPoint(Enum):
    """Each value is the module that runs as the program."""

    AGENT_SERVER = "hamail.executor.agent_server"
    APT_HOOK = "hamail.admin.replication.package_upgrades"
    BUILD_SERVER = "hamail.admin.setup.building"
    CTL = "hamail.cli.main"
    DRBD_SHUTDOWN = "hamail.services.drbd.shutdown"
    EDIT_CONFIG = "hamail.config.edits"
    EXAMINE = "hamail.admin.rehearsal"
    FAR_ACCOUNTS = "hamail.disaster_recovery.far_copy.accounts"
    FAR_COPIER = "hamail.disaster_recovery.far_copy.copier"
    FAR_KEEPER = "hamail.disaster_recovery.far_copy.keeper"
    FAR_PORTS = "hamail.disaster_recovery.far_copy.main_site"
    FAR_RECOVERY = "hamail.disaster_recovery.far_copy.recovery"
    FAR_REHEARSAL = "hamail.disaster_recovery.far_copy.readiness.rehearsal"
    FAR_SERVER = "hamail.disaster_recovery.far_copy.server"
    FAR_SUSPENDED_DOVEADM = "hamail.disaster_recovery.far_copy.suspended_doveadm"
    FENCE = "hamail.executor.fencing"
    IN_CONTAINER = "hamail.services.docker.launcher"
    INSPECT = "hamail.admin.inspection"
    INTERFACES = "hamail.daemon.interfaces"
    ISSUER = "hamail.pki.enrolment"
    JOB = "hamail.services.job.runner"
    MAILTEST = "hamail.services.mail.mailtest_service"
    MARIADB_PEER = "hamail.services.mariadb.accounts"
    MARIADB_STOP = "hamail.services.mariadb.server"
    NOTIFY = "hamail.monitoring.notify"
    PACKAGE_HOOK = "hamail.daemon.package_hooks"
    PAGE = "hamail.cli.page"
    PARSE_CONFIG = "hamail.config.in_child"
    PEER = "hamail.peer_requests"
    PING = "hamail.monitoring.probe.ping"
    PLACES = "hamail.services.filesystem"
    REHEARSAL = "hamail.admin.rehearsal.spare"
    SECOND_DOCKER = "hamail.admin.rehearsal.second_docker"
    SECRETS = "hamail.admin.protect"
    SETUP_GUARD = "hamail.cli.setup.guard"
    SHUTDOWN_HOOK = "hamail.daemon.shutdown_hook"
    TIDY = "hamail.disaster_recovery.backup.tidy"
    TUNNEL = "hamail.admin.tunnel.refresh"
    VERIFY_REVOCATIONS = "hamail.pki.revocations"

    @property
    def word(self) -> str:
        """The name on a command line, such as "far-server"."""
        return self.name.lower().replace("_", "-")

    def installed(self, *arguments: str) -> list[str]:
        """Return the command for a file on disk, or for another machine."""
        return [LAUNCHER, self.word, *arguments]

    def child(self, *arguments: str) -> list[str]:
        """Return the command that runs the program in this process's Python, which need not be the installed one."""
        return [*PYTHON, "-X", "no_debug_ranges", "-m", "hamail", self.word, *arguments]

    def run(self) -> None:
        """Run the program in this process, with the arguments in `sys.argv`."""
        import runpy

        runpy.run_module(self.value, run_name="__main__", alter_sys=True)


def main() -> None:
    """Run the program that the first argument names."""
    by_word = {entry_point.word: entry_point for entry_point in EntryPoint}
    word = sys.argv.pop(1) if sys.argv[1:] else ""
    if word not in by_word:
        sys.exit(f"hamail-run: this version of hamail has no program called {word!r}")
    by_word[word].run()
