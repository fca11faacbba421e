"""Builds the preflight document: each finding with its code and its sentence."""

from hamail.model.preflight import Check, Verdict
from hamail.model.reason import Reason
from hamail.wording import remedy, statement


def check(name: str, verdict: Verdict, cause: Reason, step: Reason | None = None) -> Check:
    """`step` is what to do next, if that is not the remedy of `cause`."""
    cause = Reason(cause.code, cause.values, step or cause.remedy)
    return Check(name=name, verdict=verdict, reason=statement(cause), next_step=remedy(cause), cause=cause)
