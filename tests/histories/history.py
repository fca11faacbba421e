"""The damage and the procedures of a history, and what the ledger expects of each."""

import json
import re
from contextlib import suppress

from tests.histories import damage
from tests.histories.ledger import ASIDE, FAR, MAIN, Ledger, Violation
from tests.histories.users import FOLDERS, Users
from tests.histories.world import REPOSITORY, USERS, World
from tests.unit.admin.backup.room import MOUNT, tokens_in
from tests.unit.admin.backup.room_commands import Done, Kill
from tests.unit.admin.backup.spoil import spoil
from tests.unit.admin.far.two_rooms import SERVER

FIRST_MAILS = 4
FAILED = 1
REFUSED = 3

Interruption = tuple[int, float] | None


class History:
    def __init__(self, world: World):
        self.world = world
        self.ledger = Ledger()
        self.users = Users(world, self.ledger)
        self.log: list[str] = []
        self.kills = 0
        self.named_as_lost = 0
        self._has_damage = False
        self._has_unnoticed_loss = False
        self._flipped_bytes = 0

    def begin(self) -> None:
        self.world.reset()
        for number in range(FIRST_MAILS * len(USERS)):
            self.users.send(MAIN, USERS[number % len(USERS)], FOLDERS[number % len(FOLDERS)])
        self.users.look_at_all(MAIN)
        self.copy(None)

    def step(self, name: str, arguments: dict) -> None:
        self.log.append(f"STEP {name} {arguments}")
        actor = self if hasattr(self, name) else self.users
        getattr(actor, name)(**arguments)

    def _run(self, *words: str, site: str = MAIN, kill_at: Interruption = None, sending: bool = False) -> Done:
        run = self.world.hamailctl if site == MAIN else self.world.far_hamailctl
        self.world.meanwhile = self.users.sender() if sending else lambda: None
        done = run(*words, kill_at=Kill(*kill_at) if kill_at else None)
        self.world.meanwhile = lambda: None
        self.log.append(f"{site}# hamailctl {' '.join(words)} -> {done.code}\n{done.text}")
        if "Traceback" in done.text:
            raise Violation("crash", " ".join(words))
        self.kills += done.code < 0
        return done

    def _run_to_end(self, *words: str, site: str = MAIN, kill_at: Interruption = None, sending: bool = False) -> Done:
        """An administrator repeats a command that was killed. Users carry on in between, wherever they are served."""
        done = self._run(*words, site=site, kill_at=kill_at, sending=sending)
        if done.code >= 0:
            return done
        self.users.send_any()
        return self._run(*words, site=site, sending=sending)

    def _require_success(self, done: Done, *, may_refuse: bool = False) -> None:
        is_excused = (done.code == FAILED and self._has_damage) or (done.code == REFUSED and may_refuse)
        if done.code and not is_excused:
            raise Violation("command failed", f"it has ended with {done.code}")

    def _require_restored(self, done: Done, user: str, wanted: set[str]) -> None:
        """Only a damaged repository can cost mail, and the command must then name the user or the damaged backup."""
        missing = wanted - self.ledger.places[MAIN]
        if not missing:
            return
        backups = [backup for backup in self.ledger.backups if missing & self.ledger.places[backup]]
        is_named = user in done.text or any(backup[:8] in done.text for backup in backups)
        if not (self._may_have_lost_data and done.code and is_named) or missing & self.ledger.places[ASIDE]:
            raise Violation("not restored", f"{user} lacks {sorted(missing)}")
        self.named_as_lost += len(missing)
        for backup in backups:
            self.ledger.places[backup] -= missing

    def lose_files(self, site: str, user: str, kind: str, pick: int) -> None:
        home = self.world.home(site, user)
        before = damage.tokens_below(home)
        damage.damage_mailbox(home, kind, pick)
        destroyed = before - damage.tokens_below(home)
        self.log.append(f"destroyed: {sorted(destroyed)}")
        self.ledger.note_damage(site, user, destroyed, hits_indexes=kind != "a file")
        self._has_unnoticed_loss |= site == MAIN
        self._has_damage = True

    def flip_bits(self, pick: int, count: int) -> None:
        if damage.flip_bits(REPOSITORY, pick, count):
            self._has_damage = True
            self._flipped_bytes += count

    def flip_bit_in_mailbox(self, user: str) -> None:
        """Damage the list of this user's files in the newest backup."""
        repository = self.world.main.repository()
        backup = repository.backups()[-1]
        spoil(repository, backup, repository.manifest(backup).in_backup(self.world.home(MAIN, user)), one_bit=True)
        self._has_damage = True
        self._flipped_bytes += 1

    @property
    def _is_repository_damaged(self) -> bool:
        return self._flipped_bytes > 0

    @property
    def _may_have_lost_data(self) -> bool:
        """hamail corrects a single wrong byte."""
        return self._flipped_bytes > 1

    def copy(self, limit_s: float | None) -> None:
        """If the copier reports no problem, both sites must look the same."""
        facts = self.world.settle(limit_s)
        if facts is None:
            self.kills += 1
            facts = self.world.settle()
        if self._has_unnoticed_loss:  # Dovecot notices it only when it reads the mailbox, which then changes.
            self.users.look_at_all(MAIN)
            self._has_unnoticed_loss = False
            self.log.append(str(facts))
            facts = self.world.settle()
        self.log.append(str(facts))
        if self.world.far_has_taken_over():
            return
        is_green = facts.good_ms > 0 and not (facts.error or facts.lacking or facts.drop or facts.waiting)
        if not is_green and not facts.drop and not self._has_damage:
            raise Violation("not copied", str(facts))
        for user in USERS:
            ours = self.world.listing(MAIN, user)
            theirs = self.world.listing(FAR, user)
            if is_green and _comparable(*ours) != _comparable(*theirs):
                raise Violation(
                    "false green", f"{user} has {_comparable(*ours)} here, and {_comparable(*theirs)} there"
                )
            self.users.look(MAIN, user)
            self.ledger.note_mirror(user, set(tokens_in(theirs[1])))

    def accept_drop(self) -> None:
        self._require_success(self._run("storage", "accept-drop", "--yes"), may_refuse=True)

    def back_up(self, tested: bool, kill_at: Interruption) -> None:
        done = self._run("backup", "test" if tested else "run", "--json", kill_at=kill_at)
        self.users.look_at_all(MAIN)
        if done.code < 0:
            return
        backup = _document(done).get("backup")
        if not backup:
            self._require_success(done, may_refuse=self._is_repository_damaged)
        elif backup["good"]:
            self.ledger.note_backup(backup["id"])

    def repair(self, kill_at: Interruption) -> None:
        if self._is_repository_damaged:
            self._require_success(self._run_to_end("backup", "repair", "--yes", kill_at=kill_at))
            self.users.look_at_all(MAIN)

    def _backup(self, pick: int) -> str:
        return self.ledger.backups[-1 - pick % len(self.ledger.backups)]

    def restore_user(self, user: str, pick: int | None, in_place: bool, kill_at: Interruption) -> None:
        """Restore from one backup or, without a pick, from all backups and all mail that is set aside."""
        if pick is None or not self.ledger.backups:
            sources = [*self.ledger.backups, ASIDE]
            words = ["--since", "1d"]
        else:
            sources = [self._backup(pick)]
            words = ["--backup", sources[0][:8]]
        wanted = {token for source in sources for token in self.ledger.owed(source, user)}
        words += ["--in-place"] if in_place else []
        done = self._run_to_end("restore", user, *words, "--yes", kill_at=kill_at)
        self.users.look(MAIN, user, revives=True)
        self._require_restored(done, user, wanted)
        self._require_success(done, may_refuse=not wanted or self._may_have_lost_data)

    def restore_all(self, pick: int, exact: bool, kill_at: Interruption) -> None:
        if not self.ledger.backups:
            return
        backup = self._backup(pick)
        words = ["restore", "--all", "--backup", backup[:8], "--yes", *(["--exact"] if exact else [])]
        done = self._run_to_end(*words, kill_at=kill_at, sending=True)
        self._require_success(done, may_refuse=self._may_have_lost_data)
        if done.code == REFUSED:
            self.users.look_at_all(MAIN)
            return
        newer = self.ledger.places[MAIN] - self.ledger.places[backup] if exact else set()
        self.ledger.places[MAIN] -= newer
        mails = self.users.look_at_all(MAIN, revives=True)
        self.ledger.places[ASIDE] |= newer - self.ledger.places[MAIN]  # Some have arrived after the exchange.
        if not self._has_damage and any(not mail.token for mail in mails):
            raise Violation("phantom", str(mails))
        for user in USERS:
            self._require_restored(done, user, self.ledger.owed(backup, user))

    def lose_disk(self, keeps_hidden: bool, kill_at: Interruption) -> None:
        """The mail disk is emptied or replaced, and the administrator follows the manual."""
        if not self.ledger.backups or self._is_repository_damaged or self.world.far_has_taken_over():
            return
        self.world.kill_copier()
        damage.empty_folder(MOUNT, keeps_hidden=keeps_hidden)
        self._has_damage = True
        self.ledger.places[MAIN].clear()
        if not keeps_hidden:
            self.ledger.places[ASIDE].clear()
        backup = self.ledger.backups[-1]
        done = self._run_to_end("restore", "--all", "--backup", backup[:8], "--yes", kill_at=kill_at)
        self._require_success(done)
        self.users.look_at_all(MAIN, revives=True)
        for user in USERS:
            self._require_restored(done, user, self.ledger.owed(backup, user))
        if not keeps_hidden:
            self._require_success(self._run("copies", "add", SERVER, "--yes"))
        for user in USERS:  # The far server may have the only copy of the newest mail.
            self.ledger.note_merge(user)
        self.copy(None)

    def change_sites(self, kill_at: Interruption) -> None:
        if self.world.far_has_taken_over():
            self._merge(kill_at)
        else:
            self._take_over(kill_at)

    def _take_over(self, kill_at: Interruption) -> None:
        self.world.kill_copier()
        done = self._run_to_end("takeover", "--yes", site=FAR, kill_at=kill_at)
        self._require_success(done, may_refuse=self._has_damage)
        if self.world.far_serves():
            self.users.look_at_all(FAR)

    def _merge(self, kill_at: Interruption) -> None:
        done = self._run_to_end("copies", "merge", "--yes", kill_at=kill_at, sending=True)
        self._require_success(done)
        if self.world.far_has_taken_over():
            raise Violation("not merged", "the far server has not become a copy again")
        for user in USERS:
            self.ledger.note_merge(user)
        self.users.look_at_all(MAIN)

    def finish(self) -> None:
        """The administrator puts everything right. Each mail that any place must have is then in its mailbox."""
        self.log.append("STEP finish")
        if self.world.far_has_taken_over():
            self._merge(None)
        if self.world.settle().drop:
            self.accept_drop()
        self.copy(None)
        for user in USERS:
            self.users.look(MAIN, user)
            places = [*self.ledger.backups, ASIDE]
            if any(self.ledger.owed(place, user) - self.ledger.places[MAIN] for place in places):
                self.restore_user(user, None, in_place=True, kill_at=None)
            stranded = self.ledger.owed(FAR, user) - self.ledger.places[MAIN]
            if stranded:
                raise Violation("stranded", f"only the far server has {sorted(stranded)} of {user}")


def _document(done: Done) -> dict:
    with suppress(ValueError):
        return json.loads(done.output)
    return {}


def _comparable(folders: list[str], mails: str) -> tuple[list[str], list[tuple]]:
    described = []
    for folder, uid, flags, token in re.findall(
        r"(?s)mailbox: (.*?)\nuid: (\d+)\nflags: ?(.*?)\n.*?TOKEN-(\w+)", mails
    ):
        described.append((folder, int(uid), sorted(set(flags.split()) - {r"\Recent"}), token))
    return folders, sorted(described)
