"""The variants of the model: as built with each kind of fault, and with one mistake planted."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Variant:
    """`flags` are -D flags of the model. `expected`: "safe", or the property that must be found broken."""

    name: str
    what: str
    flags: str
    expected: str
    compile: str = ""
    model: str = "lease.pml"


def copies(name: str, what: str, flags: str, expected: str = "S18") -> Variant:
    return Variant(name, what, flags, expected, model="copies.pml")


def unfenced(name: str, what: str, flags: str, expected: str = "S18") -> Variant:
    return Variant(name, what, flags, expected, "-DBFS", "copy_is_fence.pml")


def voters(name: str, what: str, flags: str = "", expected: str = "S1") -> Variant:
    return Variant(name, what, flags, expected, model="nodes_lease.pml")


def log(name: str, what: str, flags: str = "", expected: str = "S8") -> Variant:
    return Variant(name, what, flags, expected, model="nodes_log.pml")


def safe(name: str, what: str, flags: str) -> Variant:
    return Variant(name, what, flags, "safe")


def wrong(name: str, what: str, flags: str, broken: str = "S1", compile: str = "") -> Variant:
    return Variant(name, what, flags, broken, compile)


DRIFT = "L=1 RATE=2 NO_RELEASE"
DOG = "LOG=3 WD=3 D=3 PAUSES=1"
HUNG = "L=3 LOG=3 STOPT=1 WD=2 D=2 HANGS=1"
LATE = "L=1 LOG=5 LATE_PROPOSALS CHANGES=1"
FENCE = "L=1 LOG=4 FENCING"
SUPPLIES = "FENCING_ONLY TWO_SUPPLIES"
WRONG = "FENCING_ONLY WRONG_DEVICE"
HIDDEN = "FENCING_ONLY HIDDEN_SUPPLY REBOOTS=1"
EARLY = "L=1 LOG=3 FENCING FENCING_ONLY EARLY_OFF REBOOTS=1 VM_PAUSES=1"
VM = "LOG=3 VM_PAUSES=1"

VARIANTS = (
    safe("leases", "message loss, lag, false suspicion, switchover", "LOG=4"),
    safe(
        "late_answers",
        "answers to the request before the newest count, from when that one was sent",
        "L=3 W=4 LOG=3 LATE_ANSWERS",
    ),
    safe("restarts", "hamaild restarts on any node", "LOG=3 RESTARTS=1"),
    safe("coordinators", "two moves; coordinators change and forget; old proposals commit late", LATE),
    safe("drift", "clocks wrong by up to a half; W leaves just enough room for it", f"{DRIFT} LOG=4 W=4"),
    safe("paused_machine", "whole machines pause, the watchdog goes on", DOG),
    safe("hung_stop", "a stop hangs: soft deadline, hard deadline, watchdog", HUNG),
    safe("late_stop", "a stop is verified after its hard deadline: the watchdog is fed again", f"{HUNG} LATE_STOPS"),
    safe("fence", "fence or lease; fences fail or are late; machines reboot and join", "L=1 LOG=3 FENCING REBOOTS=1"),
    safe("fence_vm", "requires = fencing: whole VMs pause", f"{FENCE} FENCING_ONLY VM_PAUSES=1"),
    safe(
        "fence_hung_stop",
        "requires = fencing: VMs pause or stops hang",
        "L=1 LOG=3 FENCING FENCING_ONLY VM_PAUSES=1 HANGS=1",
    ),
    safe("fence_two_supplies", "a node runs on until both of its power supplies are cut", f"{FENCE} {SUPPLIES}"),
    safe(
        "fence_wrong_device", "one of two devices switches nothing, and says off of running nodes", f"{FENCE} {WRONG}"
    ),
    safe("fence_early_off", "a report of off ends the wait, even if it is old or about a paused VM", EARLY),
    safe("fence_hidden_supply", "a cut leaves the node running, and it is heard on", f"{FENCE} {HIDDEN}"),
    safe("claim_vm", "a paused VM with a lease only: the claim still keeps the order", f"{VM} S4_ONLY CLAIM"),
    safe(
        "claim_fence_lies",
        "a fence that lies: the claim still keeps the order",
        f"{FENCE} BUG_FENCE_LIES S4_ONLY CLAIM",
    ),
    wrong("no_wait", "a voter says yes although its promise runs", "LOG=3 BUG_NO_WAIT"),
    wrong("no_margin", "W = L: no margin for the grain of time", "LOG=3 W=2"),
    wrong("margin_too_small", "clocks drift and W leaves no room for it", f"{DRIFT} LOG=3 W=3"),
    wrong("lease_from_receipt", "the lease is counted from the answer", "LOG=3 BUG_LEASE_FROM_RECEIPT"),
    wrong(
        "late_counts_as_newest",
        "answers to two requests, the lease counted from the newer one",
        "L=3 W=4 LOG=3 LATE_ANSWERS BUG_LATE_COUNTS_AS_NEWEST",
    ),
    wrong(
        "restarted_voter_does_not_hold",
        "it has forgotten its promises and says yes",
        "LOG=3 RESTARTS=1 BUG_RESTARTED_DOES_NOT_HOLD",
    ),
    wrong(
        "barred_not_durable",
        "a restart forgets what was barred",
        f"{LATE} RESTARTS=1 NO_RELEASE BUG_BARRED_NOT_DURABLE",
        "S4",  # the late mount is noticed before the second one active
        compile="-DT_REVERSE",  # the other order of steps finds it sooner
    ),
    wrong(
        "yes_bars_nothing", "a voter that said yes promises the epoch again", f"{LATE} NO_RELEASE BUG_YES_BARS_NOTHING"
    ),
    wrong(
        "forgotten_is_released",
        "a new coordinator takes unknown for released",
        "LOG=3 CHANGES=1 BUG_FORGOTTEN_IS_RELEASED",
    ),
    wrong(
        "grant_without_compare",
        "apply does not compare the epoch",
        "L=1 LOG=6 LATE_PROPOSALS BUG_GRANT_WITHOUT_COMPARE",
    ),
    wrong("no_watchdog", "a machine pauses and has no watchdog", f"{DOG} BUG_NO_WATCHDOG"),
    wrong("no_watchdog_wait", "the watchdog's time is not waited for", f"{DOG} BUG_NO_WATCHDOG_WAIT"),
    wrong(
        "no_hard_deadline",
        "the watchdog is fed although the stop hangs",
        f"{HUNG} BUG_NO_HARD_DEADLINE",
    ),
    wrong("fence_lies", "the device says off, the machine is on", f"{FENCE} FENCING_ONLY BUG_FENCE_LIES"),
    wrong("early_off_is_proof", "an early report of off replaces the fence", f"{EARLY} BUG_EARLY_OFF_IS_PROOF"),
    wrong("fence_assumed", "a fence that did not answer is taken for done", f"{FENCE} FENCING_ONLY BUG_FENCE_ASSUMED"),
    wrong(
        "half_cut_is_off",
        "a node counts as off when one of its power supplies is cut",
        f"{FENCE} {SUPPLIES} BUG_HALF_CUT_IS_OFF",
    ),
    wrong(
        "off_is_believed",
        "a device that says off of a node that is heard is believed",
        f"{FENCE} {WRONG} BUG_OFF_IS_BELIEVED",
    ),
    wrong(
        "heard_is_believed",
        "a fence counts although its target is heard on",
        f"{FENCE} {HIDDEN} BUG_HEARD_IS_BELIEVED",
    ),
    wrong("epoch_reused", "a grant keeps the epoch of the one before", "LOG=3 BUG_EPOCH_REUSED", "S3"),
    wrong("vm_pause_lease_only", "expected: leases and watchdog cannot see a paused VM", f"{VM} WD=2 D=2"),
    wrong("vm_pause_no_claim", "without a claim a resumed VM mounts under an old epoch", f"{VM} S4_ONLY", "S4"),
    wrong(
        "claim_compares_wrongly",
        "the claim lets the older epoch in",
        f"{VM} S4_ONLY CLAIM BUG_CLAIM_COMPARES_WRONGLY",
        "S4",
    ),
    wrong(
        "vm_pause_inside_mount",
        "expected: between look and mount the claim is blind; then only fencing is safe",
        f"{VM} S4_ONLY CLAIM SLOW_MOUNT",
        "S1",
    ),
    copies("copies", "links break, reports are late or lost, hamaild restarts, owners change", "LOG=7", "safe"),
    copies("copies_relay", "a copy drops confirmed writes when its server restarts", "LOG=6 RELAY", "safe"),
    copies("copies_mirror", "disks: promotions fail, and copies get in sync without a primary", "LOG=6 MIRROR", "safe"),
    copies("grant_makes_old", "a grant makes the former primary old at once", "GRANT_MAKES_OLD", "way back"),
    copies(
        "failed_promotion_stays_old",
        "a disk stays old although the promotion that it made way for has failed",
        "MIRROR FAILED_PROMOTION_STAYS_OLD",
        "way back",
    ),
    copies("any_failure_goes_back", "every failed start counts as never opened", "MIRROR ANY_FAILURE_GOES_BACK"),
    copies(
        "silence_means_unopened", "a successor that crashed counts as never opened", "MIRROR SILENCE_MEANS_UNOPENED"
    ),
    copies("in_sync_from_before", "the disks were in sync while there was a primary", "MIRROR IN_SYNC_FROM_BEFORE"),
    copies("fenced_is_good", "I have fenced the other node, so my copy is good", "FENCED_IS_GOOD"),
    copies(
        "go_on_before_the_log", "the primary goes on when it has proposed that the copy is old", "GO_ON_BEFORE_THE_LOG"
    ),
    copies(
        "current_without_waiting", "a copy is called current while the primary does not wait", "CURRENT_WITHOUT_WAITING"
    ),
    copies("current_when_connected", "a copy is called current before it has caught up", "CURRENT_WHEN_CONNECTED"),
    copies("old_mark_is_enough", "the primary goes on while its report current is under way", "OLD_MARK_IS_ENOUGH"),
    copies("restart_trusts_the_mark", "a restarted hamaild goes by an entry from before", "RESTART_TRUSTS_THE_MARK"),
    copies("no_mark", "a late report current overrides a newer entry old", "NO_MARK"),
    copies("no_epoch", "a report of an earlier owner is accepted", "NO_EPOCH"),
    copies("run_ignored", "a copy that was restarted is promoted", "RELAY RUN_IGNORED"),
    unfenced("copy_is_fence", "the former owner keeps running; two resources; promotions fail halfway", "", "safe"),
    unfenced("late_old_is_accepted", "the former owner's late report releases its writes", "LATE_OLD_IS_ACCEPTED"),
    unfenced("tolerable_is_granted", "an old copy is granted the group without a fence", "TOLERABLE_IS_GRANTED"),
    unfenced("one_current_copy", "only one of the successor's two copies is current", "ONE_CURRENT_COPY_IS_ENOUGH"),
    unfenced("forced_without_fence", "an administrator's choice of an old copy needs no fence", "FORCED_WITHOUT_FENCE"),
    unfenced("apply_before_cut", "a promotion applies before it stops confirming", "APPLY_BEFORE_CUT"),
    unfenced("demoted_confirms_again", "a demoted successor confirms the old primary again", "DEMOTED_CONFIRMS_AGAIN"),
    unfenced("stop_releases_writes", "a stop lets the waiting writes succeed", "STOP_RELEASES_WRITES"),
    unfenced("timeout_releases_writes", "waiting writes succeed after a time", "TIMEOUT_RELEASES_WRITES"),
    unfenced("halfway_goes_back", "the way back is taken although the disk was promoted", "HALFWAY_GOES_BACK"),
    voters("voters_change", "three changes of the voters under an owner that lags; machines are exchanged", "", "safe"),
    voters("no_wait_for_owner", "the next change does not wait for the owner", "BUG_NO_WAIT_FOR_OWNER"),
    voters("seen_at_once", "the owner confirms a change while its old lease runs", "BUG_SEEN_AT_ONCE"),
    voters("answers_kept", "the yes of a former machine counts for its successor", "BUG_ANSWERS_KEPT"),
    voters("newcomer_counts", "the promise of a machine without a vote counts", "BUG_NEWCOMER_COUNTS"),
    log("log_voters_change", "leaders change while they add and remove voters", "", "safe"),
    log("no_entry_of_its_own", "a new leader changes the voters at once", "BUG_NO_ENTRY_OF_ITS_OWN"),
    log("two_at_once", "a change is written before the last one is committed", "BUG_TWO_AT_ONCE"),
)
