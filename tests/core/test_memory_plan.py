"""The table of resumes, which docs/reference/memory-resume.md has in words."""

import msgspec
import pytest

from everstep.core.memory.choice import Bounds, Choice, StageProgress
from everstep.core.memory.plan import (
    Load,
    ResumeFacts,
    ScriptStart,
    Source,
    plan_resume,
    what_to_load,
)

RESTART = {
    "starts_again": False,
    "warns_of_other_values": False,
    "script_start": ScriptStart.UNCHANGED,
    "is_setup_unchanged": True,
    "applies_edits": False,
    "are_edits_meant": False,
    "may_have_other_schedule": False,
    "warns_of_edits": True,
    "refuses_changed_tensors": False,
    "refuses_incomplete": True,
    "refuses_other_split": True,
    "refuses_other_loop": False,
    "refuses_no_step": False,
    "refuses_other_step": True,
    "refuses_lower_counter": True,
    "keeps_refusal": True,
    "is_step_repeated": True,
}
NEXT_JOB = {"is_stored": True, "is_other_job": True}
OF_NEXT_JOB = {
    "applies_edits": True,
    "are_edits_meant": True,
    "refuses_no_step": True,
    "is_step_repeated": False,
}
EDITED = {"source": Source.EDITED, "has_other_command": True}
ACCEPTS_STEP = {"refuses_other_step": False, "refuses_lower_counter": False}
OF_OTHER_COMMAND = {"may_have_other_schedule": True, "warns_of_edits": False}
OF_EDITED = {**ACCEPTS_STEP, **OF_OTHER_COMMAND, "refuses_incomplete": False}

# Each row has the facts, and how the plan then differs from that of a restart.
TABLE = {
    "a restart": ({}, {}),
    "a restart after a stop": ({"is_last_save": True}, {"is_step_repeated": False}),
    "a restart from the directory": ({"is_stored": True, "has_got_further": True}, {}),
    "a restart of an edited file": (EDITED, OF_EDITED),
    "a restart under a trainer": (
        {"source": Source.UNKNOWN},
        {"refuses_lower_counter": False, "warns_of_edits": False},
    ),
    "a resize": (
        {"has_other_ranks": True, "has_other_command": True},
        OF_OTHER_COMMAND | {"applies_edits": True},
    ),
    "the next job": (NEXT_JOB, OF_NEXT_JOB),
    "the next job with another value of an option": (
        NEXT_JOB | {"has_other_command": True},
        OF_NEXT_JOB | OF_OTHER_COMMAND,
    ),
    "the next job with another option": (
        NEXT_JOB | {"has_other_command": True, "has_other_options": True},
        OF_NEXT_JOB | OF_OTHER_COMMAND | {"refuses_changed_tensors": True},
    ),
    "the next job with edited source": (
        NEXT_JOB | EDITED,
        OF_NEXT_JOB | OF_EDITED | {"refuses_changed_tensors": True},
    ),
    "the next job in a complete stage": (
        NEXT_JOB | {"is_stage_complete": True},
        OF_NEXT_JOB | {"refuses_no_step": False, "refuses_other_loop": True},
    ),
    "the next job with other draws": (NEXT_JOB | {"has_other_draws": True}, OF_NEXT_JOB),
    "the next job with other values from other draws": (
        NEXT_JOB | {"has_other_draws": True, "has_other_values": True},
        OF_NEXT_JOB | {"starts_again": True},
    ),
    "other values from the same draws": (
        {"has_other_values": True},
        {"warns_of_other_values": True},
    ),
    "other values in an edited file": (EDITED | {"has_other_values": True}, OF_EDITED),
    "a complete stage of an edited file": (EDITED | {"is_stage_complete": True}, OF_EDITED),
    "a rollback": (
        NEXT_JOB | {"is_rolled_back": True},
        OF_NEXT_JOB | ACCEPTS_STEP | {"refuses_other_split": False, "keeps_refusal": False},
    ),
    "a restart after a rollback": ({"is_rolled_back": True}, {"refuses_other_split": False}),
    "restore()": (
        {"was_restored": True, "has_other_counters": True},
        {"script_start": ScriptStart.RESTORED},
    ),
    "the script's own checkpoint": (
        {"starts_later": True, "has_other_counters": True},
        {"script_start": ScriptStart.OWN_RESUME, "is_setup_unchanged": False},
    ),
    "its own checkpoint of the first epoch": (
        {"has_other_counters": True},
        {"script_start": ScriptStart.OWN_RESUME},
    ),
}


@pytest.mark.parametrize(("facts", "differences"), TABLE.values(), ids=TABLE)
def test_the_facts_of_a_resume_decide_its_plan(facts, differences):
    plan = plan_resume(ResumeFacts(**facts))
    assert msgspec.structs.asdict(plan) == RESTART | differences


FINISHED = {"finished": StageProgress(stop=10)}
SUSPECT = {"needs_own_resume": True}


@pytest.mark.parametrize(
    ("choice", "bounds", "has_discarded", "expected"),
    [
        ({}, Bounds(0, 10), False, Load.AS_CHOSEN),
        ({}, Bounds(5, 10), False, Load.AS_CHOSEN),
        (FINISHED, Bounds(0, 10), True, Load.NOTHING),
        (FINISHED, Bounds(0, 10), False, Load.FINISHED),
        (FINISHED, Bounds(0, 11), False, Load.AS_CHOSEN),
        (SUSPECT, Bounds(5, 10), False, Load.OWN_CHECKPOINT),
        (SUSPECT, Bounds(10, 10), False, Load.AS_CHOSEN),
        (SUSPECT, Bounds(0, 10), False, Load.RESTART),
        (SUSPECT | {"is_resume_wrong": True}, Bounds(0, 10), False, Load.REFUSE),
        (SUSPECT | {"is_resume_wrong": True}, Bounds(5, 10), False, Load.OWN_CHECKPOINT),
    ],
)
def test_the_loops_start_decides_what_is_loaded(choice, bounds, has_discarded, expected):
    choice = Choice(generation=2, nodes=1, **choice)
    starts_later = choice.has_own_resume(bounds)
    load = what_to_load(choice, bounds, has_discarded=has_discarded, starts_later=starts_later)
    assert load is expected
