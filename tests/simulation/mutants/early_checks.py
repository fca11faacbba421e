"""Planted in the early check of a fence device, hunted by the stories that show its rules."""

from hamail.core.model import fence_kinds
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.node import early_checks
from hamail.core.node.early_checks import EarlyChecker
from hamail.core.quorum import failure_detector
from hamail.core.state import proof_of_stop
from tests.simulation import early_checks_kit as kit
from tests.simulation.mutants.disk import method_edited
from tests.simulation.mutants.hunts import hunted
from tests.simulation.mutants.mutant import Mutant

any_answer_is_off = method_edited(
    EarlyChecker, "on_check_result", "off_plugs >= set(device.plugs(check.target))", "True"
)

MUTANTS = [
    Mutant(
        "any_answer_is_off",
        "Only a machine without power is declared lost early.",
        any_answer_is_off,
        hunted(RequiredProof.FENCING, "fence_by_hand", "pause_node", detection_ms=5000, limited=False),
    ),
    Mutant(
        "suspended_is_off",
        "An off that may mean suspended does not end the wait.",
        lambda m: m.setattr(fence_kinds, "possible_state_when_off", lambda *_given: ""),
        kit.suspended,
        quick=(0,),
    ),
    Mutant(
        "untested_plug_is_believed",
        "Only a plug that has passed its fence test ends the wait.",
        lambda m: m.setattr(proof_of_stop, "has_passed_fence_test", lambda *_given: True),
        kit.plug_of_another_machine,
        quick=(0,),
    ),
    Mutant(
        "off_before_the_silence_counts",
        "A plug that was off while the node ran does not end the wait.",
        method_edited(EarlyChecker, "_ask_about", "self._seen_on.get((device.name, target)) != boot", "False"),
        kit.moved_to_another_plug,
        quick=(0,),
    ),
    Mutant(
        "one_strip_is_enough",
        "One of two power supplies does not end the wait.",
        method_edited(early_checks, "device_to_ask", "len(spec.paired_devices(device, target)) == 1", "True"),
        kit.one_supply_off,
        quick=(0,),
    ),
    Mutant(
        "older_answer_counts",
        "The check must begin after the node's last heartbeat.",
        method_edited(EarlyChecker, "on_check_result", " or check.request != result.id", ""),
        kit.answer_of_an_older_check,
        quick=(0,),
    ),
    Mutant(
        "report_outlives_a_heartbeat",
        "A report says nothing to a node that has heard a later heartbeat.",
        method_edited(failure_detector, "record_found_off", " or peer.heartbeat.at_ms != found.last_beat_ms", ""),
        kit.report_about_an_earlier_boot,
        quick=(0,),
    ),
    Mutant(
        "device_is_hammered",
        "A flapping network causes few checks.",
        lambda m: m.setattr(early_checks, "PAUSE_MS", 0),
        kit.flapping,
        quick=(0,),
    ),
]
