"""Takes the other site's queued mail into the queue here: at the end of a merge, and after a planned takeover."""

import os
import pwd
import re
import time
from pathlib import Path

from hamail.admin.mail_store.room import spare_bytes
from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.wire import harmless
from hamail.disaster_recovery.far_copy import changes, protocol
from hamail.disaster_recovery.far_copy.merging import queue_files
from hamail.disaster_recovery.far_copy.merging.heartbeat import SharedSession
from hamail.services.base.records import make_private_folder
from hamail.services.base.setup_host import Machine
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix import settings as postfix
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError

ARRIVING = "hamail-far"  # The folder in a queue where a mail waits until the other site has deleted its own file.
# Matches the other site's name for a queued mail, such as "0.deferred.4F2A1B": its queue, folder and ID.
KEY = re.compile(r"(?P<queue>[0-9]{1,3})\.(?P<folder>maildrop|incoming|active|deferred|hold)\.[0-9A-Za-z]{1,100}")
MAILS_MAX = 100_000  # More mails need another merge, so that a far server cannot use up the inodes unnoticed.


def postfix_ids() -> tuple[int, int]:
    account = pwd.getpwnam("postfix")
    return account.pw_uid, account.pw_gid


class ArrivingMail:
    """Takes in another site's queued mails, and puts any suspicious one on hold. `origin` names that site."""

    def __init__(self, store: Store, machine: Machine, origin: str) -> None:
        self._store = store
        self._origin = origin
        self._machine = machine
        self.fetched = 0
        self._held: list[str] = []

    def flush(self) -> None:
        """Let Postfix try its deferred mail, so that it is in the mailboxes for the next pass."""
        for folder in self._store.configs("postfix"):
            self._machine.run(postfix_commands.flush_queue(folder))

    def _queues(self) -> list[Path]:
        return [Path(queue) for queue in changes.queue_folders(self._store, self._machine.ask)]

    def keep(self, mails: dict[str, bytes]) -> None:
        """Store the mails safely, where Postfix does not see them yet. The other site may then delete them."""
        queues = self._queues()
        for key, content in mails.items():
            self._keep(queues, key, content)

    def enqueue(self) -> None:
        for config, queue in zip(self._store.configs("postfix"), self._queues(), strict=True):
            self._enqueue_arrived(config, queue)

    def _keep(self, queues: list[Path], key: str, content: bytes) -> None:
        parts = KEY.fullmatch(key)
        if parts is None or int(parts["queue"]) >= len(queues):
            raise SetupError(f"{self._origin} has sent {harmless(key, 100)}, which is no name of a queued mail")
        folder = queues[int(parts["queue"])] / ARRIVING
        make_private_folder(folder)
        if len(content) > spare_bytes(folder):
            raise SetupError(f"the disk of {folder} has too little free space")
        write_atomically(RealDisk(), folder / key, content, mode=0o700)

    def _enqueue_arrived(self, config: str, queue: Path) -> None:
        """Move the fetched mails into Postfix's queue. This includes the mails that an interrupted merge has left."""
        files = [file for file in sorted(queue.glob(f"{ARRIVING}/*")) if KEY.fullmatch(file.name)]
        if not files:
            return
        own_filters = self._own_filters(config)
        for file in files:
            far_folder = file.name.split(".")[1]
            queue_id = f"{time.time_ns() // 1000 % 10**6:05X}{file.stat().st_ino:X}"  # As Postfix names it.
            if far_folder == "maildrop":  # Postfix checks all that is there, and drops any content filter.
                folder = "maildrop"
            elif not queue_files.is_plain_mail(file.read_bytes(), own_filters):
                folder = "hold"
                self._held.append(queue_id)
            else:
                folder = "hold" if far_folder == "hold" else "incoming"
            os.chown(file, *(((queue / "incoming").stat().st_uid, -1) if self._store.is_stack else postfix_ids()))
            file.rename(queue / folder / queue_id)
            RealDisk().sync_directory(queue / folder)
            self.fetched += 1

    def _own_filters(self, config: str) -> set[str]:
        filters = {postfix.read_main(self._machine.ask, config, "content_filter").get("content_filter", "")}
        for service in postfix.read_master_cf(self._machine.ask, config):
            filters.add(service.options.get("content_filter", ""))
        return filters

    def warnings(self) -> list[str]:
        if not self._held:
            return []
        return [
            f"{len(self._held)} queued mails, such as {self._held[0]}, are on hold here, because they are damaged or "
            "name a content filter that this site does not use. Read each with postcat -eq ID, and release it with "
            "postsuper -r ID."
        ]


class QueueTransfer(ArrivingMail):
    """Fetches the far server's queued mails for a merge."""

    def __init__(self, store: Store, session: SharedSession, machine: Machine) -> None:
        super().__init__(store, machine, session.server)
        self._session = session

    def fetch(self) -> None:
        """Move the far server's queued mail into the queue here.

        Raises HamailError or OSError. A mail is deleted there only after it is safely stored here.
        """
        received: set[str] = set()
        while len(received) < MAILS_MAX:
            mails = self._session.ask(protocol.GIVE_QUEUE)
            if not mails:
                break
            if received & mails.keys() or len(mails) > MAILS_MAX:
                raise SetupError(f"{self._origin} sends the same mails again, or too many at once")
            self.keep(mails)
            received.update(mails)
            self._session.ask(protocol.DROP_QUEUE, list(mails))
        self.enqueue()
        self.flush()
        if len(received) >= MAILS_MAX:
            raise SetupError(f"{self._origin} has more than {MAILS_MAX:,} mails in its queue")
