"""The package's removal scripts."""

import pytest

from hamail.daemon import package_hooks
from tests.unit.project.package_scripts import MAIL, STATE, System


@pytest.fixture
def system(tmp_path):
    return System(tmp_path)


@pytest.mark.parametrize(
    ("action", "marker", "left"),
    [
        ("remove", False, [*STATE, MAIL]),
        ("remove", True, [*STATE, MAIL]),
        ("upgrade", True, [*STATE, MAIL]),
        ("purge", False, [*STATE, MAIL]),
        ("purge", True, [MAIL]),
    ],
)
def test_journal_and_keys_are_deleted_only_by_a_purge_with_the_marker(system, action, marker, left):
    if marker:
        system.write("etc/hamail/forget-on-purge", "")
    assert (system.run("postrm", action), system.left()) == (0, left)


@pytest.mark.parametrize(
    ("action", "verdict", "stops"), [("remove", 0, True), ("remove", 1, False), ("upgrade", 0, False)]
)
def test_hamail_is_stopped_only_for_a_removal_that_mail_survives(system, action, verdict, stops):
    system.write("usr/lib/hamail/bin/hamail-run", f"#!/bin/sh\nexit {verdict}\n")
    assert system.run("prerm", action) == verdict
    assert (system.root / "systemctl.log").exists() is stops


@pytest.mark.parametrize(("verdict", "refused"), [(0, False), (1, False), (package_hooks.EXIT_TOO_OLD, True)])
def test_only_a_version_that_is_too_old_is_kept_out(system, verdict, refused):
    """A broken installation must not prevent its own replacement."""
    system.write("usr/lib/hamail/bin/hamail-run", f"#!/bin/sh\nexit {verdict}\n")
    system.write("dpkg/tmp.ci/prerm", "")
    assert bool(system.run("prerm", "upgrade")) is refused
    assert (system.root / "dpkg/tmp.ci/prerm").exists() is not refused


@pytest.mark.parametrize(("status", "expected"), [(5, 0), (1, 1)])
def test_a_missing_unit_does_not_block_the_removal_but_a_failed_stop_does(system, status, expected):
    system.write("usr/lib/hamail/bin/hamail-run", "#!/bin/sh\n")
    system.write("bin/systemctl", f"#!/bin/sh\nexit {status}\n")
    assert system.run("prerm", "remove") == expected
