"""The monitor's regular check with the test account: a login, and a mail that is sent and read back.

No monitor waits for the mail. One sends it, and the next ones look for it.
"""

import os

from hamail.ocf import trouble
from hamail.ocf.agent import Call
from hamail.ocf.codes import Outage
from hamail.ocf.saved_state import delete_note, read_note, read_note_time_s, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.containers.mail_program import Account, LoginRefused, MailProgram
from hamail.services.docker import mail_ports
from hamail.system.mail_client import NoAnswer
from hamail.system.patience import stretched_s
from hamail.system.processes import boottime_s
from hamail.system.text.files import TextError, read_secret

CHECK_EVERY_S = 55  # While all is well. After a failure, each monitor checks.
SEND_EVERY_S = 600  # Suites limit how many mails an account may send, to as few as 200 a day.
REFUSED_PAUSE_S = 900  # The pause after a wrong password, because a suite may ban a client that keeps trying.
LATE_S = 10  # The queue is flushed for a mail that takes longer.
ARRIVAL_S = 35  # A mail that has not arrived after this time counts as stuck.
RESEND_S = 120  # A stuck mail may wait for a later attempt, so a new one is sent after this time.
# The names of the notes that one monitor leaves for the next.
_CHECKED = "containers-checked"  # When the last check was made.
_REFUSED = "containers-refused"  # The trouble of a wrong password.
_TOKEN = "containers-token"  # noqa: S105 - The mark in the subject of the mail that is on its way.
_SENT = "containers-sent"  # When the last mail was sent.
_STUCK = "containers-stuck"  # The epoch in which a mail has got stuck. Only an arrival ends that, and no restart.
_AWAITED = "containers-awaited"  # When the first mail was sent that has not arrived.


def forget() -> None:
    for note in (_CHECKED, _REFUSED, _TOKEN, _SENT, _AWAITED):
        delete_note(note)


def _age_s(note: str) -> float:
    """Return the seconds since the time in the note, or infinity if there is none."""
    noted_s = read_note_time_s(note)
    return float("inf") if noted_s is None else boottime_s() - noted_s


def is_awaited() -> bool:
    """True while a test mail is on its way."""
    return bool(read_note(_TOKEN))


def is_late() -> bool:
    return is_awaited() and _age_s(_AWAITED) > LATE_S


def check(call: Call) -> None:
    """Raise Trouble if the test account cannot log in, send its mail, or find it."""
    if not call.text("probe_user"):
        return
    if read_note(_REFUSED) and _age_s(_CHECKED) < REFUSED_PAUSE_S:
        raise trouble.decode(read_note(_REFUSED))[0]
    if _age_s(_CHECKED) < CHECK_EVERY_S and not read_note(_TOKEN):
        return
    delete_note(_CHECKED)
    delete_note(_REFUSED)
    account = _account(call)
    program = MailProgram(account, mail_ports.parse(call.text("ports")), call.meta("hamail_addresses").split())
    if program.imap_port is None:
        raise Trouble("unwatched", "the test account needs an IMAP port in the parameter `ports`")
    _collect(program, account)
    is_due = _age_s(_SENT) >= (RESEND_S if read_note(_TOKEN) else SEND_EVERY_S)
    if account.address and program.sending_port and is_due:
        _send(program)
    epoch = f"epoch {call.epoch}"
    if read_note(_AWAITED) and (_age_s(_AWAITED) > stretched_s(ARRIVAL_S) or read_note(_STUCK) == epoch):
        write_note(_STUCK, epoch)
        detail = f"the test mail to {account.address} was accepted, but has not reached its inbox"
        raise Trouble("temporary-failure", detail, Outage.DELIVERY)
    write_note(_CHECKED)


def _account(call: Call) -> Account:
    try:
        password = read_secret(call.text("probe_password_file")).partition("\n")[0]
    except TextError as error:
        raise Trouble("unwatched", f"probe_password_file cannot be read: {error}") from None
    return Account(call.text("probe_user"), password, call.text("probe_address"))


def _collect(program: MailProgram, account: Account) -> None:
    try:
        has_arrived = program.collect(read_note(_TOKEN))
    except LoginRefused as error:
        refusal = Trouble("temporary-failure", f"{account.user} cannot log in: {error}")
        write_note(_REFUSED, trouble.encode([refusal]))
        write_note(_CHECKED)
        raise refusal from None
    except NoAnswer as error:
        raise Trouble("temporary-failure", f"{account.user} cannot open the inbox: {error}", Outage.LOGIN) from None
    if has_arrived:
        for note in (_TOKEN, _AWAITED, _STUCK):
            delete_note(note)


def _send(program: MailProgram) -> None:
    token = f"monitor-{os.urandom(8).hex()}"
    try:
        program.send(token)
    except NoAnswer as error:
        outage = Outage.MAIL if program.sending_port == mail_ports.SMTP else Outage.SENDING
        raise Trouble("temporary-failure", f"the test mail is refused: {error}", outage) from None
    write_note(_TOKEN, token)
    write_note(_SENT)
    if not read_note(_AWAITED):
        write_note(_AWAITED)
