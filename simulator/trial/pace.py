"""The pace decides how quickly faults follow each other. Each pace finds bugs that the others would miss.

- *swarm* has any mixture at any distance, two faults at once, and a sweep of pairs. It finds unsafe combinations.
- *dense* has one failover after another, with other faults during some. It finds what happens once in 100,000 moves.
- *rapid* has fast machines, and the owner fails as soon as the spare is back. It gives the most failovers per minute.
- *sparse* has a long detection time, and runs for hours with few faults. It finds what accumulates over time.
"""

import random
from typing import Literal

import msgspec

from hamail.core.model.cluster_spec import RequiredProof
from simulator.faults import EVERY_KIND, Fault, Kind
from simulator.faults.catalogue import FaultRandom, Parameters
from simulator.logs.factory import LogKind
from simulator.trial.draw import draw, failover_faults, kinds_of
from simulator.trial.plan import Plan
from simulator.trial.settings import takeover_ms

Pace = Literal["swarm", "dense", "sparse", "rapid"]
PACES: tuple[Pace, ...] = ("swarm", "dense", "sparse", "rapid")
SHARES = (30, 30, 30, 10)  # These are the percentages of the seeds for each pace.
DENSE_FAULTS = 1000
DENSE_DETECTION_MS = (1000, 2000)
COMPANION_SHARE = 0.25  # In this share of the failovers, another fault happens at the same time.
SPARSE_FAULTS = 120
SPARSE_PAUSE_MS = 600_000
SPARSE_DETECTION_MS = (10_000, 30_000, 30_000)
RAPID_GAP_MS = (2000, 2600)
RAPID_FAULT_MS = 1600  # This is long enough for the owner to be missed and fenced.
# This is the longest `detection` that still has the shortest lease, so it needs the fewest heartbeats for a failover.
UNFENCED_DETECTION_MS = 1600
# Without a fence, the former owner returns this long after the wait has ended: before, during or after the next start.
UNFENCED_RETURN_MS = (-100, 900)
UNFENCED_GAP_MS = (200, 700)  # `with_copies` stretches the gaps, which leaves time for the copies to catch up.
LIMITED_SHARE = 0.2  # This share of the dense trials keeps the limits on failovers, which then hold most of them back.
MAIL_EVERY_MS: dict[Pace, int] = {"swarm": 500, "dense": 500, "sparse": 2000, "rapid": 200}


def pace_of(seed: int) -> Pace:
    return random.Random(f"pace {seed}").choices(PACES, SHARES)[0]  # noqa: S311 - reproducible on purpose


def plan(
    seed: int, pace: Pace, log: LogKind | None = None, requires: RequiredProof | None = None, only: tuple[str, ...] = ()
) -> Plan:
    """Draw the plan of a seed at this pace. `log`, `requires` and `only` override what would be drawn."""
    if pace == "swarm":
        drawn = draw(seed, only, log, requires)
    elif pace == "rapid":
        drawn = _rapid(draw(seed, (), log or "perfect", requires or RequiredProof.FENCING), only)
    else:
        drawn = draw(seed, (), log or "perfect", requires)
        rng = random.Random(f"{pace} {seed}")  # noqa: S311
        detection_ms = rng.choice(DENSE_DETECTION_MS if pace == "dense" else SPARSE_DETECTION_MS)
        limited = pace == "sparse" or rng.random() < LIMITED_SHARE
        settings = msgspec.structs.replace(drawn.settings, detection_ms=detection_ms, limited=limited)
        rand = FaultRandom(rng, settings.spec())
        gap_ms = takeover_ms(settings.requires, rand.timings)
        kinds = [EVERY_KIND[name] for name in only] or kinds_of(settings)
        failovers = [] if only else failover_faults(settings)
        faults = _dense(rand, kinds, failovers, gap_ms) if pace == "dense" else _sparse(rand, kinds)
        drawn = msgspec.structs.replace(
            drawn,
            settings=settings,
            faults=faults,
            chaos_ms=faults[-1].at_ms + gap_ms,
            helped_ms=rand.choice(2000, 5000),
        )
    settings = msgspec.structs.replace(drawn.settings, mail_every_ms=MAIL_EVERY_MS[pace])
    return msgspec.structs.replace(drawn, settings=settings)


def _rapid(drawn: Plan, only: tuple[str, ...]) -> Plan:
    s = drawn.settings
    unfenced = s.requires is RequiredProof.COPIES
    settings = msgspec.structs.replace(
        s,
        detection_ms=UNFENCED_DETECTION_MS if unfenced else 1000,
        limited=False,
        late_share=0.0,
        returns_ms=dict.fromkeys(s.returns_ms, 200),
        start_ms=dict.fromkeys(s.mail, 20),
        stop_ms=dict.fromkeys(s.mail, 20),
    )
    rand = FaultRandom(random.Random(f"rapid {s.seed}"), settings.spec())  # noqa: S311
    wait_ms = takeover_ms(s.requires, rand.timings) - takeover_ms(RequiredProof.FENCING, rand.timings)
    failovers = [
        (name, key, given) for name, given in failover_faults(s) for key in given if key in ("for_ms", "back_ms")
    ]
    faults, at_ms = [], 0.0
    for _ in range(DENSE_FAULTS):
        if only:
            kind = EVERY_KIND[rand.choice(*only)]
            faults.append(Fault(int(at_ms), kind.name, kind.draw(rand)))
        else:
            name, duration_key, given = rand.choice(*failovers)
            lasts_ms = (
                rand.timings.wait_ms + rand.between(*UNFENCED_RETURN_MS) if unfenced else RAPID_FAULT_MS + wait_ms
            )
            faults.append(Fault(int(at_ms), name, {**given, duration_key: lasts_ms}))
        at_ms += (
            rand.timings.wait_ms + rand.between(*UNFENCED_GAP_MS) if unfenced else wait_ms + rand.between(*RAPID_GAP_MS)
        )
    return msgspec.structs.replace(drawn, settings=settings, faults=tuple(faults), chaos_ms=int(at_ms), helped_ms=2000)


def _dense(
    rand: FaultRandom, allowed: list[Kind], failovers: list[tuple[str, Parameters]], gap_ms: int
) -> tuple[Fault, ...]:
    """Draw one forced failover after another. If none are given, draw ordinary faults in their place."""
    faults: list[Fault] = []
    at_ms = 0.0
    for _ in range(DENSE_FAULTS):
        name, given = rand.choice(*failovers) if failovers else ((kind := rand.choice(*allowed)).name, kind.draw(rand))
        if given.get("for_ms") == 0:
            given = {**given, "for_ms": int(gap_ms * rand.choice(0.7, 1.0, 1.3))}
        faults.append(Fault(int(at_ms), name, given))
        if rand.chance(COMPANION_SHARE):
            kind = rand.choice(*allowed)
            faults.append(Fault(int(at_ms + gap_ms * rand.rng.uniform(-0.3, 0.6)), kind.name, kind.draw(rand)))
        at_ms += gap_ms * rand.rng.uniform(0.8, 1.5)
    return tuple(sorted((f for f in faults if f.at_ms >= 0), key=lambda f: f.at_ms))


def _sparse(rand: FaultRandom, allowed: list[Kind]) -> tuple[Fault, ...]:
    faults: list[Fault] = []
    at_ms = 0.0
    for _ in range(SPARSE_FAULTS):
        kind = rand.choice(*allowed)
        faults.append(Fault(int(at_ms), kind.name, kind.draw(rand)))
        at_ms += rand.rng.uniform(0, SPARSE_PAUSE_MS)
    return tuple(faults)
