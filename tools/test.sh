#!/bin/sh
# Runs the tests and ends with counts and one verdict line.
#   test.sh            what needs no lab, and today's share of the tests on real nodes (ALL=1: all of them)
#   test.sh quick      what needs no lab
#   test.sh cluster    all tests on real nodes
# In CI (CI=true) a machine that cannot host the lab is a failure; elsewhere those tests are skipped, and it is said so.
set -u
cd "$(dirname "$0")/.."
what=${1:-all}
all=${ALL:-}
[ "$what" != cluster ] || all=1
started=$(date +%s)
export PATH="$PATH:/usr/sbin:/sbin"
unset PYTHONDONTWRITEBYTECODE # the tests start Python thousands of times, and each would compile hamail again
mkdir -p build

say() {
    echo "test: $1"
}

# Linux may share the processors out by session, and `nice` alone then counts only within one. So each suite gets its own.
WEIGHTED='{ echo "$0" >/proc/self/autogroup; } 2>/dev/null; exec nice -n "$0" "$@"'

interrupt() { # Ctrl-C does not reach other sessions
    for one in $running; do kill -INT "-${one#*:}" 2>/dev/null; done
    wait
    exit 130
}

# All suites run side by side, since most of them wait: for a boot, a time-out, a lease. What only computes ("proof") gets
# the time that the others leave. The letters share the tests out so that all take about as long.
suite() { # suite NAME FILE...: in the background; `collect` prints what it says
    name=$1
    shift
    say "$name has begun"
    $launch setsid sh -c "$WEIGHTED" "$niceness" \
        .venv/bin/python -m pytest --durations=5 --junitxml="build/test-$name.xml" "$@" >"build/test-$name.log" 2>&1 &
    running="$running $name:$!"
}

# A node that boots keeps a copy of every mount that it sees, so that a test beside it could never release its device.
apart() {
    unshare --mount true 2>/dev/null || exec "$@"
    exec unshare --mount sh -c 'mkdir -p /run/netns && mount -t tmpfs none /run/netns && exec "$@"' sh "$@"
}

collect() {
    for one in $running; do
        wait "${one#*:}" || failed="$failed ${one%:*}"
        say "${one%:*}:"
        cat "build/test-${one%:*}.log"
    done
}

quick() {
    launch=apart niceness=0
    suite unit-a-c tests/unit/[a-c]*/
    suite unit-d-o tests/unit/[d-o]*/ tests/consensus
    suite unit-p-z tests/unit/[p-z]*/
    launch= niceness=15
    suite proof-1 tests/simulation/test_[!m-z]*.py tests/scenario tests/fuzz
    suite proof-2 tests/simulation/test_[m-z]*.py tests/model
}

# On real nodes these have their turn always, and of the other files one in SHARES: which, says the date.
ALWAYS="failover fencing_proof reboot"
SHARES=21
BESIDE_JOURNEY="failover fencing_proof" # the second lab has no time for more, unless all files run

todays() { # those of one of the two labs
    number=$(($(date -u +%s) / 86400))
    lab=0
    for file in tests/cluster/test_*.py; do
        name=$(basename "$file" .py)
        number=$((number + 1))
        case "$name" in test_zz_mail | test_manual) continue ;; esac
        case " $ALWAYS " in
        *" ${name#test_} "*) ;;
        *) [ -n "$all" ] || [ $((number % SHARES)) = 0 ] || continue ;;
        esac
        case "$all: $BESIDE_JOURNEY " in
        :*" ${name#test_} "*) lab=0 ;;
        :*) lab=1 ;;
        *) lab=$((1 - lab)) ;;
        esac
        [ "$lab" = "$1" ] || echo "$file"
    done
}

journey() { # the second lab's long test: once a week the manual, otherwise a server that becomes a pair
    weekday=$(date -u +%u)
    [ -z "$all" ] && [ "$weekday" != 3 ] || echo tests/cluster/test_manual.py
    [ -z "$all" ] && [ "$weekday" = 3 ] || echo tests/profiles/test_journey.py
}

cluster() {
    launch= niceness=0
    # Each lab judges all of its own mail at its end.
    suite cluster-1 $(todays 0) tests/cluster/test_zz_mail.py
    HAMAIL_TEST_LAB="x${HAMAIL_TEST_LAB:-test}" suite cluster-2 $(todays 1) $(journey) tests/cluster/test_zz_mail.py
}

failed=""
running=""
trap interrupt INT TERM HUP
rm -f build/test-*.xml
if [ "$what" != cluster ]; then tools/setup.sh tests || failed="$failed packages"; fi
if [ "$what" != quick ]; then tools/setup.sh packages || failed="$failed packages"; fi
make -s venv || exit 1
# From here on only what the lists in setup.sh name is found, whatever else this machine has.
.venv/bin/python tools/programs.py build/programs
case $? in
0) export PATH="$PWD/build/programs" ;;
3) ;; # no dpkg
*) failed="$failed programs" ;;
esac
[ "$what" = cluster ] || quick
if [ "$what" != quick ]; then
    if lacks=$(.venv/bin/python -m tests.lab check); then
        cluster
    elif [ "${CI:-}" = true ]; then
        say "$lacks"
        failed="$failed cluster"
    else
        say "SKIPPED, the whole cluster suite: $lacks"
        skipped_cluster=1
    fi
fi
collect
.venv/bin/python tools/verdict.py "$(($(date +%s) - started))" "${skipped_cluster:-0}" $failed build/test-*.xml
