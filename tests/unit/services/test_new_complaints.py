"""Which warning of another program explains an outage."""

import json
from types import SimpleNamespace

from hamail.services.base import new_complaints
from hamail.services.base.mail_log import quote
from hamail.services.base.new_complaints import Complaint, most_frequent_new


def test_the_most_frequent_new_warning_is_chosen_and_a_usual_one_never():
    usual = [Complaint(at_s, "dovecot.service", f"imap(a{at_s}@x): no stats") for at_s in range(-30, 30)]
    rare = Complaint(11, "amavis.service", "slow")
    keys = [Complaint(at_s, "opendkim.service", f"4F{at_s}: error loading key") for at_s in (12, 13, 14)]
    assert most_frequent_new(sorted([*usual, rare, *keys]), began_s=10) == keys[0]
    assert most_frequent_new(usual, began_s=10) is None


def test_of_the_errors_of_one_session_the_first_is_chosen_although_it_names_each_users_folder():
    complaints = []
    for at_s, user in enumerate(("anna", "bert", "cleo"), 20):
        complaints.append(Complaint(at_s, "dovecot", f"mkdir(/srv/{user}) failed: Permission denied"))
        complaints += [Complaint(at_s, "dovecot", "quota check failed")] * 2
    assert most_frequent_new(complaints, began_s=10) == complaints[0]


def test_the_key_of_a_blocklist_is_not_quoted_even_from_a_line_that_is_cut():
    key = "abcdefghij0123456789klmnop"
    assert key not in quote(f"warning: {'x' * 175}.example.com.{key}.dbl.dq.spamhaus.net: RBL lookup error")


def test_the_error_that_hamail_causes_by_listing_users_explains_no_outage(monkeypatch):
    def described(message):
        entry = {"_SYSTEMD_UNIT": "dovecot.service", "MESSAGE": message, "__REALTIME_TIMESTAMP": 20_000_000}
        monkeypatch.setattr(new_complaints, "run", lambda *_: SimpleNamespace(stdout=json.dumps(entry)))
        return new_complaints.describe(began_s=10)

    assert not described("auth: Error: auth-master client: Trying to iterate users, but userdbs don't support it")
    assert not described("auth-worker: Error: sql: Iterate query failed: no such table: users")
    assert described("auth-worker: Error: sql: User query failed: no such table: users")
