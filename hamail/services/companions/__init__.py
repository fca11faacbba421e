"""The other services of a mail server, such as a spam filter or a webmail, whose data moves with the group (ADR 69)."""
