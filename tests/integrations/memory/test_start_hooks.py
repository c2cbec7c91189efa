"""What becomes of a setting that a start hook sets in the next job. The trainers' tests run jobs."""

import msgspec
import pytest
import torch

from everstep.integrations.memory.start_hooks import Hook, HookRecord, StartHooks

SAVED_RATE = 0.125


def run_job(record, hook, change, rate=1.0):
    """Return the job's record, its first step's rate, and its warnings. It resumes from `record`."""
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=rate)
    group = optimizer.param_groups[0]
    warnings = []
    hooks = StartHooks(warnings.append)

    def load():
        group["lr"] = torch.tensor(SAVED_RATE) if torch.is_tensor(rate) else SAVED_RATE

    if record is not None:
        hooks.expect_resume(record, is_same_job=False)
        load()
    with hooks.watching(hook, lambda: {"optimizer": optimizer}):
        change(group)
    if record is not None:
        load()
        hooks.finish_resume()
    first_rate = float(group["lr"])
    load()
    saved = msgspec.msgpack.decode(msgspec.msgpack.encode(hooks.record()), type=HookRecord)
    return saved, first_rate, " ".join(warnings)


def sets(rate):
    return lambda group: group.update(lr=rate)


def multiplies(factor):
    return lambda group: group.update(lr=group["lr"] * factor)


@pytest.mark.parametrize(
    ("hook", "last", "now", "rate", "warning"),
    [
        (Hook.TRAIN, multiplies(0.5), multiplies(0.5), SAVED_RATE, ""),
        (Hook.TRAIN, multiplies(0.5), multiplies(0.25), 0.25, "That is kept"),
        (Hook.TRAIN, len, multiplies(0.5), SAVED_RATE / 2, "That is kept"),
        (Hook.TRAIN, sets(0.5), sets(SAVED_RATE / 2), SAVED_RATE / 2, "That is kept"),
        (Hook.TRAIN, sets(0.5), len, SAVED_RATE, ""),
        (Hook.EPOCH, sets(0.5), sets(0.25), SAVED_RATE, "has already run in this epoch"),
    ],
)
def test_only_a_hook_that_has_changed_changes_the_rate(hook, last, now, rate, warning):
    record, *_ = run_job(None, hook, last)
    _, first_rate, warnings = run_job(record, hook, now)

    assert (first_rate, bool(warnings)) == (rate, bool(warning))
    assert warning in warnings


def test_a_rate_that_is_a_tensor_is_kept_too():
    record, *_ = run_job(None, Hook.TRAIN, len, torch.tensor(1.0))

    def fill(group):
        group["lr"].fill_(0.5)

    assert run_job(record, Hook.TRAIN, fill, torch.tensor(1.0))[1] == 0.5


def test_a_checkpoint_of_release_0_8_has_no_record_and_gets_only_a_warning():
    _, rate, warnings = run_job(HookRecord(), Hook.TRAIN, sets(0.5))

    assert rate == SAVED_RATE
    assert "lr from 0.125 to 0.5, and the resume undoes that" in warnings


def test_the_settings_that_the_last_jobs_hooks_have_set_are_known():
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    hooks = StartHooks(print)
    hooks.expect_resume(run_job(None, Hook.FIT, sets(0.5))[0], is_same_job=False)
    with hooks.watching(Hook.TRAIN, lambda: {"optimizer": optimizer}):
        pass

    assert [it.key for it in hooks.set_by_last_job()] == ["lr"]
