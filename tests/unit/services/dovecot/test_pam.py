"""A PAM module that is missing refuses every password, and Dovecot's log does not say so."""

import pytest

from hamail.services.dovecot import pam
from hamail.services.dovecot.settings import ConfigBlock


@pytest.mark.parametrize(
    ("rule", "missing"),
    [
        ("auth required pam_gone.so", True),
        ("account\trequisite /opt/pam_gone.so debug", True),
        ("auth required pam_permit.so", False),
        ("auth sufficient pam_gone.so", False),
        ("auth [success=1 default=ignore] pam_gone.so", False),
        ("session required pam_gone.so", False),
        ("#auth required pam_gone.so", False),
        ("@include dovecot", False),
    ],
)
def test_only_a_module_that_every_login_needs_counts(tmp_path, monkeypatch, rule, missing):
    monkeypatch.setattr(pam, "RULES", tmp_path)
    (tmp_path / "dovecot").write_text("@include common-auth\n")
    (tmp_path / "common-auth").write_text(f"{rule}\n")
    found = list(pam.missing_modules(pam.PamUse("dovecot", for_all=True)))
    assert [(one.outage, "pam_gone.so" in one.reason) for one in found] == [("login", True)] * missing
    assert not any(one.outage for one in pam.missing_modules(pam.PamUse("dovecot", for_all=False)))


def test_a_server_without_pam_is_not_checked():
    assert not list(pam.missing_modules(pam.pam_use(ConfigBlock())))
