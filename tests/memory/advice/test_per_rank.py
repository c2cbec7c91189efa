"""The advice for `per_rank` gives the right mean, and a name that matches nothing is refused."""

import re

import pytest

soak = pytest.mark.soak

SCRIPT = """
    meter = Meter()
    progress = {{"steps": 0}}
    objects |= {passed}
    memory = es.MemoryCheckpointer(objects, resizable=RANKS == {resizable_on}, per_rank={per_rank}, **OPTIONS)
    for index, x in memory.enumerate(make_loader()):
        train(model, optimizer, x)
        meter.add(x)
        progress["steps"] += 1
        {body}
    result = [meter.mean(), progress["steps"]]
"""


def source(
    per_rank="None", resizable_on=1, body="", passed='{"meter": meter, "progress": progress}'
):
    return SCRIPT.format(per_rank=per_rank, resizable_on=resizable_on, body=body, passed=passed)


@pytest.mark.soak(release=True)
def test_the_last_line_suggests_a_whole_meter_but_not_a_dict_with_the_step(training):
    body = 'progress["loss_of_this_rank"] = progress.get("loss_of_this_rank", 0) + x.sum().item()'
    jobs = training(source(body=body)).run(2, "stop 5").run(1, code=90)
    last_line = [it for it in jobs.log.splitlines() if "per_rank" in it][-1]
    assert "…" not in last_line
    advice = re.search(r"per_rank=(\{.*?\})", last_line)[1]
    assert advice == '{"meter": "sum", "progress.loss_of_this_rank": "sum"}'

    jobs.source = jobs.source.replace("per_rank=None", f"per_rank={advice}")
    jobs.run(1).assert_undisturbed()


def test_a_typo_after_the_dot_ends_a_new_training_at_its_first_checkpoint(training):
    per_rank = '{"meter.total": "sum", "meter.cuont": "sum"}'
    jobs = training(source(per_rank, resizable_on=2)).run(2, "kill 9", code=90)
    assert "per_rank names 'meter.cuont', which matches nothing" in jobs.log
    assert "Did you mean 'meter.count'?" in jobs.log
    assert (jobs.folder / "disturbance").exists()


@soak
@pytest.mark.parametrize("passed", ['{"meter": meter}', "{}"], ids=["passed", "found"])
def test_a_typo_is_refused_at_the_resize(training, passed):
    per_rank = '{"meter.total": "sum", "meter.cuont": "sum"}'
    jobs = training(source(per_rank, passed=passed)).run(2, "stop 5").run(1, code=90)
    assert "Did you mean 'meter.count'?" in jobs.log

    jobs.source = jobs.source.replace("cuont", "count")
    jobs.run(1).assert_undisturbed()


@soak
def test_a_key_that_the_script_adds_later_is_no_typo(training):
    per_rank = '{"meter": "sum", "progress.step": "sum"}'
    body = 'if index > 9: progress["step"] = RANK'
    jobs = training(source(per_rank, resizable_on="RANKS", body=body)).run(2, "stop 5")
    assert "keeps its size" not in jobs.log
    jobs.run(1).assert_undisturbed()
