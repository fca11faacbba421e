#!/bin/sh
# Runs the README's `make test` as a new, ordinary user, in a copy of this checkout and with that user's own
# Python environment. It needs root, and removes the user with all its files at the end. It does not install Postfix
# or the other programs that some tests need, because an ordinary user cannot install them either.
#   test_without_root.sh [TESTS]
set -eu
cd "$(dirname "$0")/.."
umask 022

tests=${1:-}
user=hamail-ci$$
# Root's own Python may be in a folder that other users cannot read, so this user gets only the system's programs.
USER_PATH=/usr/local/bin:/usr/bin:/bin
# Tests that need root are skipped here. A whole run fails if that leaves too few.
PASSED_MIN=6000
PASSED_FOR_EACH_SKIPPED=3

fail() {
    echo "test-without-root: $1" >&2
    exit 1
}

remove_user() {
    trap '' INT TERM HUP
    for pid in $(pgrep -u "$user"); do
        kill -KILL "$pid" 2>/dev/null || true
    done
    find /tmp /var/tmp /dev/shm -mindepth 1 -maxdepth 1 -user "$user" -exec rm -rf {} +
    userdel --force "$user"
    rm -rf "$folder"
}

copy_checkout() {
    git clone --quiet --no-hardlinks --no-checkout . "$1"
    git -C "$1" reset --quiet
    git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -xC "$1"
}

# Of root's variables, the user keeps only those that lead pip to its packages.
become_user() {
    for name in $(env | sed -n 's/^\([A-Za-z_][A-Za-z0-9_]*\)=.*/\1/p'); do
        case $name in
        PIP_CACHE_DIR) unset "$name" ;;
        PIP_* | SSL_CERT_* | *_CA_BUNDLE | *_proxy | *_PROXY | PATH) ;;
        *) unset "$name" ;;
        esac
    done
    exec setpriv --reuid "$1" --regid "$1" --init-groups --no-new-privs \
        env HOME="$2" USER="$1" LOGNAME="$1" PATH="$3" LANG=C.UTF-8 make -C "$2/hamail" --no-print-directory test TESTS="$4"
}

check_counts() {
    counts=$(sed -n 's/^\([0-9]*\) passed, 0 failed, \([0-9]*\) skipped$/\1 \2/p' "$folder/output" | tail -n 1)
    [ -n "$counts" ] || fail "make test has not printed how many tests have passed"
    passed=${counts% *}
    skipped=${counts#* }
    [ "$passed" -gt 0 ] || fail "every test was skipped"
    [ -z "$tests" ] || return 0
    [ "$passed" -ge "$PASSED_MIN" ] || fail "only $passed tests have run, and at least $PASSED_MIN must"
    [ "$passed" -ge $((skipped * PASSED_FOR_EACH_SKIPPED)) ] || fail "$skipped tests were skipped, which is too many"
}

[ "$(id -u)" = 0 ] || fail "this needs root, because it adds a user. As an ordinary user, run: make test"
PATH=$PATH:/usr/sbin:/sbin
command -v pgrep >/dev/null || fail "this needs pgrep, from the package procps"
PATH=$USER_PATH:/usr/sbin:/sbin tools/setup.sh require_python python3

folder=$(mktemp -d /var/tmp/hamail-ci.XXXXXX)
trap 'rm -rf "$folder"' EXIT
trap 'exit 130' INT TERM HUP
chmod 0755 "$folder"
useradd --user-group --no-create-home --no-log-init --home-dir "$folder/home" --shell /bin/sh "$user"
trap remove_user EXIT
mkdir "$folder/home"
copy_checkout "$folder/home/hamail"
chown -R "$user:" "$folder/home"

echo "test-without-root: running make test as $user"
cd "$folder/home"
# The run is in the background, because the shell handles no signal while it waits for a command in the foreground.
{
    status=0
    (become_user "$user" "$folder/home" "$USER_PATH" "$tests") </dev/null 2>&1 || status=$?
    echo "$status" >"$folder/status"
} | tee "$folder/output" &
wait
[ "$(cat "$folder/status")" = 0 ] || fail "make test fails for an ordinary user"
check_counts
