/* `requires = "copies"`: failover without a fence, for two nodes with a mirrored disk and a database.
 *
 * S18: every acknowledged write is on each copy that the log calls current, and on whoever serves the newest grant.
 * Unlike copies.pml, this model has no single primary, and no time. The former owner keeps running with its old view for
 * as long as it likes, and acknowledges a write whenever its own rules allow it. The owner may be taken for lost at any
 * step, and its lease counts as expired at once. Reports reach the log late or never.
 * The model keeps no log indexes, only whether an epoch or a mark is still the newest. So it covers logs of any length.
 * Each flag in capitals plants one mistake; see variants.py.
 */
mtype = { HELD, LOST, IDLE, NEWEST, FORMER, OLD, CURRENT, RELEASED, AWAITED };

/* Copies 0 and 1 are the disks of nodes 0 and 1. Copies 2 and 3 are their databases. */
#define NODE(c) ((c) & 1)
#define OTHER(c) ((c) ^ 1)
#define IS_DISK(c) ((c) < 2)
#define BASE(n) (2 + (n))

/* the log */
bit owner, begun;           /* begun: the owner has begun to carry out the newest grant */
mtype phase = HELD;
bit current[4] = 1;
bit made_old;               /* the other node's disk was current under this epoch, and was then recorded as old */

/* the nodes */
mtype runs[2];              /* the grant that it carries out: NEWEST, FORMER or none */
bit latest;                 /* the node that was the last to begin a grant */

/* the copies */
bit complete[4] = 1;        /* it has every acknowledged write */
bit primary[4];
bit confirms[4];            /* it receives and confirms the writes of the other copy */
bit unapplied[4];           /* a database has confirmed writes that it has not applied yet */
bit half_promoted[4];       /* a database has taken the first of the two steps of its promotion */

/* what the node of a copy knows and says about the other copy */
mtype view[4];              /* RELEASED, AWAITED, or none if it knows the copy as current */
bit behind[4];              /* the log has a newer entry about that copy */
mtype report[4];            /* under way to the log */

#define HOLDS(c) (complete[c] || !(current[c] || (primary[c] && runs[NODE(c)] == NEWEST)))
#define S18 assert(HOLDS(0) && HOLDS(1) && HOLDS(2) && HOLDS(3))
#define IS_CURRENT(n) (current[n] && current[BASE(n)])

/* The log accepts a report only from the owner of the newest grant, and not while it is taken for lost. */
#ifdef LATE_OLD_IS_ACCEPTED
#define IS_HEARD(n) (runs[n] != 0)
#define ACCEPTED(c) (phase == HELD || report[c] == OLD)
#else
#define IS_HEARD(n) (runs[n] == NEWEST)
#define ACCEPTED(c) (phase == HELD)
#endif

/* DRBD connects to any primary whose data is not older than its own. A database never follows a grant that is older
 * than one of its own node. */
#ifdef DEMOTED_CONFIRMS_AGAIN
#define MAY_FOLLOW(c) 1
#else
#define MAY_FOLLOW(c) (IS_DISK(c) -> (complete[OTHER(c)] || !complete[c]) : latest != NODE(c))
#endif

#ifdef APPLY_BEFORE_CUT
#define FIRST_STEP(c) unapplied[c] = 0
#define SECOND_STEP(c) confirms[c] = 0
#else
#define FIRST_STEP(c) confirms[c] = 0
#define SECOND_STEP(c) unapplied[c] = 0
#endif

#ifdef TIMEOUT_RELEASES_WRITES
#define IS_ALONE(c) (view[c] == RELEASED || phase == LOST)
#else
#define IS_ALONE(c) (view[c] == RELEASED)
#endif

#ifdef HALFWAY_GOES_BACK
#define UNOPENED(n) 1
#else
#define UNOPENED(n) (!primary[n])
#endif

#ifdef TOLERABLE_IS_GRANTED
#define MAY_SUCCEED(n) 1
#elif defined(ONE_CURRENT_COPY_IS_ENOUGH)
#define MAY_SUCCEED(n) current[n]
#else
#define MAY_SUCCEED(n) IS_CURRENT(n)
#endif

inline demote(c) {
#ifdef STOP_RELEASES_WRITES
    complete[OTHER(c)] = (complete[OTHER(c)] && !primary[c]);
#endif
    primary[c] = 0; half_promoted[c] = 0; confirms[OTHER(c)] = 0; view[c] = 0; behind[c] = 0
}

inline stop(n) {
    demote(n); demote(BASE(n)); runs[n] = 0
}

inline fence(n) {
#ifndef FORCED_WITHOUT_FENCE
    stop(n);
#endif
    printf("an administrator chooses the old copies of node %d\n", 1 - n)
}

inline end_epoch() {
    runs[owner] = (runs[owner] -> FORMER : 0); made_old = 0;
    report[0] = 0; report[1] = 0; report[2] = 0; report[3] = 0
}

inline grant(n) {
    end_epoch(); owner = n; begun = 0; phase = HELD; printf("node %d is granted the group\n", n)
}

/* The writes that this copy lacks are given up, and the other copy has diverged. */
inline force(c) {
    complete[c] = 1; current[c] = 1; confirms[c] = 0;
    complete[OTHER(c)] = 0; current[OTHER(c)] = 0; confirms[OTHER(c)] = 0
}

#define STEPS_OF_COPY(c) \
    /* ---- the data ---- */ \
    :: d_step { primary[c] && IS_ALONE(c) -> \
        complete[OTHER(c)] = 0; printf("copy %d acknowledges a write alone\n", c); S18 } \
    :: d_step { !IS_DISK(c) && primary[c] && confirms[OTHER(c)] -> \
        unapplied[OTHER(c)] = 1; printf("copy %d acknowledges a write that the other has confirmed\n", c) } \
    :: d_step { confirms[c] -> confirms[c] = 0; printf("the link to copy %d breaks\n", c) } \
    :: d_step { !primary[c] && !half_promoted[c] && primary[OTHER(c)] && MAY_FOLLOW(c) -> \
        confirms[c] = 1; complete[c] = complete[OTHER(c)]; printf("copy %d follows the other\n", c); S18 } \
    /* ---- a promotion ---- */ \
    :: d_step { IS_DISK(c) && runs[NODE(c)] && !primary[c] && (view[c] == RELEASED || !primary[OTHER(c)]) -> \
        confirms[c] = 0; primary[c] = 1; printf("disk %d is promoted\n", c); S18 } \
    :: d_step { !IS_DISK(c) && runs[NODE(c)] && !primary[c] && !half_promoted[c] -> \
        FIRST_STEP(c); half_promoted[c] = 1; printf("database %d begins its promotion\n", c) } \
    :: d_step { half_promoted[c] -> \
        SECOND_STEP(c); half_promoted[c] = 0; primary[c] = 1; complete[c] = (complete[c] && !unapplied[c]); \
        printf("database %d is promoted\n", c); S18 } \
    /* ---- hamaild, on the node of this copy ---- */ \
    :: d_step { IS_HEARD(NODE(c)) && behind[c] -> view[c] = (current[OTHER(c)] -> 0 : RELEASED); behind[c] = 0 } \
    :: d_step { IS_HEARD(NODE(c)) && !behind[c] && view[c] != RELEASED && !report[c] -> \
        report[c] = OLD; printf("the node of copy %d proposes that the other is old\n", c) } \
    :: d_step { primary[c] && view[c] == RELEASED && confirms[OTHER(c)] -> view[c] = AWAITED } \
    :: d_step { IS_HEARD(NODE(c)) && !behind[c] && view[c] == AWAITED && confirms[OTHER(c)] && complete[OTHER(c)] -> \
        report[c] = CURRENT; printf("the node of copy %d proposes that the other is current\n", c) } \
    /* ---- its report reaches the log, or is lost ---- */ \
    :: d_step { report[c] && ACCEPTED(c) -> \
        made_old = (IS_DISK(c) -> (report[c] == OLD && (made_old || current[OTHER(c)])) : made_old); \
        current[OTHER(c)] = (report[c] == CURRENT); report[c] = 0; behind[c] = (runs[NODE(c)] != 0); \
        printf("the report about copy %d is committed\n", OTHER(c)); S18 } \
    :: d_step { report[c] -> report[c] = 0 }

#define STEPS_OF_NODE(n) \
    :: d_step { owner == n && !begun && !runs[n] -> \
        runs[n] = NEWEST; begun = 1; latest = n; behind[n] = 1; behind[BASE(n)] = 1; printf("node %d starts\n", n) } \
    :: d_step { runs[n] -> stop(n); printf("node %d stops, and tells nobody\n", n); S18 } \
    :: d_step { runs[n] == NEWEST -> \
        printf("node %d reports that it has stopped, or that its start has failed\n", n); \
        current[1 - n] = (current[1 - n] || (made_old && UNOPENED(n))); stop(n); end_epoch(); phase = IDLE; S18 } \
    :: d_step { phase != HELD && MAY_SUCCEED(n) -> grant(n); S18 } \
    :: d_step { phase == LOST && owner != n && !IS_CURRENT(n) && !runs[n] -> fence(1 - n); grant(n); force(n); force(BASE(n)) }

active proctype world() {
end: do
    STEPS_OF_COPY(0)
    STEPS_OF_COPY(1)
    STEPS_OF_COPY(2)
    STEPS_OF_COPY(3)
    STEPS_OF_NODE(0)
    STEPS_OF_NODE(1)
    :: d_step { phase == HELD -> phase = LOST; printf("node %d is taken for lost\n", owner) }
    :: d_step { phase == LOST -> phase = HELD; printf("node %d is back\n", owner) }
    od
}
