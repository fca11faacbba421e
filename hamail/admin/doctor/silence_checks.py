"""Advises on `detection`, the time after which a silent node counts as lost, for `hamailctl doctor`.

It reports the longest silence and pause of the last weeks, the value that suits them, and the outage to expect with it.
"""

from hamail.admin.doctor import detection_advice
from hamail.admin.doctor.detection_advice import DAYS_NEEDED, Assessment
from hamail.core.forecast import loss_outage
from hamail.core.forecast.loss_outage import LossOutage
from hamail.core.model.silences import DAYS_KEPT, Gap, GapKind
from hamail.core.timing import DETECTION_MS_MAX, STRETCH_ABOVE_MS, allows_quick_failover, with_quick_lease
from hamail.core.wording.render import format_exact_duration, format_rough_duration, format_time
from hamail.services.base.checks import CheckResult, CheckResults, Findings, advise, ok, unknown, warn

SUBJECT = "detection"
GUIDE = "/usr/share/doc/hamail/docs/05-storage-and-fencing.md"
GAIN_MS_MIN = 1000  # A shorter `detection` is advised only if it shortens the outage by this much.


def check_silences(findings: Findings) -> CheckResults:
    """Warn if a recorded silence came close to `detection`. Otherwise, consider a shorter value."""
    if findings.before_start:
        return
    assessment = detection_advice.assess(findings)
    if not assessment.danger:
        yield from _offer_quick_failover(findings)
    if assessment.danger:
        yield _warn_of_small_margin(findings, assessment, assessment.danger)
    elif assessment.unrecorded:
        why = "; ".join(_why_unrecorded(findings, node) for node in assessment.unrecorded)
        yield unknown(SUBJECT, f"advice needs every node's record of silences, but {why}")
    elif fenced := assessment.longest.get(GapKind.FENCED):
        text = (
            f"{fenced.node} was fenced at {format_time(fenced.at_ms)} after {_seconds(fenced.length_ms)} of silence, "
            f"and may have been only paused, so no shorter time is advised. Otherwise, {_describe_record(assessment)}"
        )
        remedy = f"if a snapshot or a migration was the cause, raise `detection` ({GUIDE})"
        yield advise(SUBJECT, text, remedy) if findings.spec.detection_ms <= fenced.length_ms else ok(SUBJECT, text)
    elif not assessment.is_conclusive:
        yield ok(SUBJECT, f"{_describe_record(assessment)}. Advice on a shorter time needs {DAYS_NEEDED} days")
    else:
        yield _consider_shorter_time(findings, assessment)


def _offer_quick_failover(findings: Findings) -> CheckResults:
    """Advise the setting quick_failover, which shortens the lease, if it is allowed and would save enough time."""
    if findings.spec.quick_failover or not allows_quick_failover(findings.spec):
        return
    quick = with_quick_lease(findings.timings)
    if findings.timings.wait_ms - quick.wait_ms >= GAIN_MS_MIN:
        text = (
            f"a failover waits up to {_seconds(findings.timings.wait_ms)}, and {_seconds(quick.wait_ms)} would be safe"
        )
        price = f"a pause, or a restart of hamaild, of more than {_seconds(quick.restart_grace_ms)} may then move mail"
        yield advise("lease", text, f"set quick_failover = true with hamailctl config edit; {price} ({GUIDE})")


def _why_unrecorded(findings: Findings, node: str) -> str:
    return f"{node} runs an older hamail" if node in findings.reports else f"{node} has not answered"


def _warn_of_small_margin(findings: Findings, assessment: Assessment, gap: Gap) -> CheckResult:
    what = "stood still for up to" if gap.kind is GapKind.PAUSE else "was silent for"
    text = (
        f"{gap.node} {what} {_seconds(gap.length_ms)} at {format_time(gap.at_ms)} and came back. "
        f"A server counts as lost after {format_exact_duration(findings.spec.detection_ms)}"
    )
    is_beyond_any_setting = gap.length_ms * detection_advice.MARGIN_MIN > DETECTION_MS_MAX
    if assessment.safe_ms <= findings.spec.detection_ms or is_beyond_any_setting:
        return warn(SUBJECT, text, f"find the cause, because no setting leaves a margin for that ({GUIDE})")
    outage = _describe_outage(_predict(findings, assessment.safe_ms), _predict(findings, findings.spec.detection_ms))
    remedy = (
        f"if that can happen again, {_how_to_set(findings, assessment.safe_ms)}. It is forgotten after {DAYS_KEPT} days"
    )
    return warn(SUBJECT, f"{text}. {_setting(assessment.safe_ms)} would have been safe{outage}", f"{remedy} ({GUIDE})")


def _consider_shorter_time(findings: Findings, assessment: Assessment) -> CheckResult:
    record = _describe_record(assessment)
    present = _predict(findings, findings.spec.detection_ms)
    if assessment.safe_ms >= findings.spec.detection_ms:
        return ok(SUBJECT, f"{record}. Keep {_setting(findings.spec.detection_ms)}{_describe_outage(present)}")
    shorter = _predict(findings, assessment.safe_ms)
    outage = _describe_outage(shorter, present)
    text = f"{record}. {_setting(assessment.safe_ms)} would have been safe with a margin{outage}"
    if present is None or shorter is None or present.ms - shorter.ms < GAIN_MS_MIN:
        return ok(SUBJECT, text)
    remedy = f"for a quicker failover, {_how_to_set(findings, assessment.safe_ms)}"
    grace_ms = detection_advice.restart_grace_ms(findings, assessment.safe_ms)
    remedy += f". A restart of hamaild may then take at most {_seconds(grace_ms)}"
    if GapKind.RESTART not in assessment.longest:
        remedy += ", and none has been observed yet"
    if findings.spec.detection_ms > STRETCH_ABOVE_MS:
        remedy += ". The time limits for starts and checks shrink too, so keep the setting if the machines are slow"
    return advise(SUBJECT, text, f"{remedy} ({GUIDE})")


def _describe_record(assessment: Assessment) -> str:
    parts = []
    for kind, qualifier in ((GapKind.SILENCE, ""), (GapKind.PAUSE, "at most ")):
        gap = assessment.longest.get(kind)
        if gap:
            length = _seconds(gap.length_ms)
            parts.append(f"the longest {kind} was {qualifier}{length} ({gap.node}, {format_time(gap.at_ms)})")
    observed = format_rough_duration(assessment.observed_ms)
    return f"in {observed} of observation, {', and '.join(parts)}" if parts else "nothing has been observed yet"


def _predict(findings: Findings, detection_ms: int) -> LossOutage | None:
    if findings.situation is None:
        return None
    return loss_outage.predict(
        findings.situation, detection_ms, detection_advice.watchdog_timeout_s(findings, detection_ms)
    )


def _describe_outage(outage: LossOutage | None, present: LossOutage | None = None) -> str:
    if outage is None:
        return ". The outage is unknown, because mail would not fail over automatically now"
    text = f". With it, a {'power cut' if outage.power_cut else 'crash'} stops mail for about {_seconds(outage.ms)}"
    if present:
        text += f" instead of {_seconds(present.ms)}"
    return f"{text} (partly a guess, until a failover has been timed)" if outage.assumed else text


def _how_to_set(findings: Findings, detection_ms: int) -> str:
    text = f"set {_setting(detection_ms)} with hamailctl config edit"
    watchdog_s = detection_advice.watchdog_timeout_s(findings, detection_ms)
    if watchdog_s != findings.spec.watchdog_timeout_s:
        text += f', and watchdog_timeout = "{watchdog_s}s" there and in each node.toml'
    return text


def _setting(detection_ms: int) -> str:
    return f'detection = "{format_exact_duration(detection_ms).replace(" ", "")}"'


def _seconds(duration_ms: int) -> str:
    decimals = 1 if duration_ms >= 1000 else 2
    return f"{duration_ms / 1000:.{decimals}f} s"
