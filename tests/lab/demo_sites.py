"""`make demo SITES=2`: a mail service survives the loss of a data centre, and its name follows it."""

import time
from collections.abc import Callable
from contextlib import closing

from rich.console import Console
from rich.markup import escape
from rich.panel import Panel

from tests.cluster.two_sites import ROUND_TRIP_MS, SITES, LocalSenders, MxSenders, TwoSites
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Lab
from tests.lab.live import Events
from tests.lab.names import AUTHORITATIVE, NAME, TTL_S

MAILS_BEFORE = 8


class SitesDemo:
    def __init__(self, lab: Lab, console: Console) -> None:
        self.pair, self.console = TwoSites(lab, dns=True), console
        self.since_ns = 0  # The times in the story count from here.

    def run(self) -> int:
        """Tell the story, and return the exit status. Raises AssertionError if one of its steps never happens."""
        pair = self.pair
        self._say(f"two mail servers, in {SITES['n1']} and {SITES['n2']}, and the witness in {SITES[WITNESS]}")
        self._say(f"a round trip takes {ROUND_TRIP_MS} ms; there is no floating address and no fence device")
        self._say("DRBD mirrors the disks on emulated processors, so it is many times slower than on a server")
        self._say("building and booting the lab (the first time a few minutes, later seconds) ...")
        pair.start()
        old, new = pair.active, other(pair.active)
        outside, inside = MxSenders(pair, "mx@example.test", 1), LocalSenders(pair, old, "local@example.test")
        with closing(Events(pair.lab)) as self.events, outside.sending(), inside.sending():
            pair.patiently(lambda: len(pair.writes) >= MAILS_BEFORE and pair.points_at(old, "cache"), "mail flows")
            self._type("status")
            self._say(f"mail flows from senders who try both MX records, and from users in {SITES[old]}")
            self._say(f"two name servers (BIND) and a cache (Unbound) say: {self._name()}")
            self._begin(f"{SITES[old]} is lost", lambda: pair.lab.isolate(old))
            cut_ns = self.since_ns
            self._follow(
                {
                    f"{new} in {SITES[new]} accepts mail": lambda: pair.acknowledged(new, cut_ns),
                    f"all name servers point at {new}": lambda: pair.points_at(new, *AUTHORITATIVE),
                    f"the cache has followed too (the TTL is {TTL_S} s)": lambda: pair.points_at(new, "cache"),
                }
            )
            self._say(self._name())
            self._type("why mail")
            self._begin(f"{SITES[old]} returns", pair.lab.heal)
            self._follow({f"{old} is the spare, with a current copy": lambda: not pair.unhealthy()})
            pair.patiently(lambda: not pair.alerts(WITNESS), "no alert is left")
            self._type("status")
        lost, late = pair.lacks(new, [outside.mailbox, inside.mailbox]), pair.acknowledged(old, cut_ns)
        self.console.rule("[bold]result[/]")
        self._say(f"SMTP was back {(min(pair.acknowledged(new, cut_ns)) - cut_ns) / 1e9:.1f} s after the loss")
        self._say(f"{len(pair.writes)} mails were acknowledged, and {len(lost)} of them are missing on {new}")
        self._say(f"{SITES[old]} acknowledged {len(late)} of the mails that it was sent after the loss")
        failed = bool(lost or late or not pair.points_at(new))
        self.console.print(Panel("[bold red]FAIL[/]" if failed else "[bold green]PASS[/]", expand=False))
        return int(failed)

    def _name(self) -> str:
        return f"{NAME} is {' and '.join(sorted(self.pair.names.addresses(NAME, 'cache')))}"

    def _begin(self, title: str, fault: Callable[[], None]) -> None:
        self.console.rule(f"[bold]{title}[/]")
        fault()
        self.since_ns = time.monotonic_ns()

    def _follow(self, steps: dict[str, Callable[[], object]]) -> None:
        """Print hamail's events, and each of these steps when it is seen from outside, until all have happened."""
        since_ms = (self.since_ns + time.time_ns() - time.monotonic_ns()) // 1_000_000

        def all_seen() -> bool:
            for event in self.events.new(since_ms):
                self._line((event["at_ms"] - since_ms) / 1000, "[magenta]hamail [/]", event["sentence"])
            for text in [text for text, has_happened in steps.items() if has_happened()]:
                self._line((time.monotonic_ns() - self.since_ns) / 1e9, "[green]outside[/]", text)
                del steps[text]
            return not steps

        self.pair.patiently(all_seen, "; ".join(steps))

    def _line(self, seconds: float, who: str, text: str) -> None:
        self.console.print(f"  [dim]{seconds:+6.1f} s[/]  {who}  {escape(text)}", soft_wrap=True)

    def _type(self, words: str) -> None:
        self.console.print(f"\n[bold]{WITNESS}# hamailctl {words}[/]")
        self.console.print(self.pair.ctl(WITNESS, words, code=None).stdout, markup=False, soft_wrap=True)

    def _say(self, text: str) -> None:
        self.console.print(f"[bold]>[/] {escape(text)}")
