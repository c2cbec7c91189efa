"""The next job resumes from the directory with other ranks or batches. An epoch has 8 steps."""

import textwrap

import pytest

import everstep as es
from tests.memory.resizing.jobs import DEADLINE_S, DECLARED
from tests.memory.resizing.train import SAMPLES
from tests.releases.memory_directories import unpack
from tests.support import s3_server
from tests.support.kit.agents import script, start_agent, stderr_of

soak = pytest.mark.soak
EVEN = (6, 48, 60, 6)


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        pytest.param({"kind": "fsdp2"}, [2, 3], id="fsdp2"),
        pytest.param({"kind": "fsdp2"}, [3, 1, 4], id="fsdp2-twice", marks=soak),
        pytest.param({"kind": "hsdp"}, [4, 2], id="hsdp", marks=soak),
        pytest.param({"kind": "tp", "widths": EVEN}, [4, 6], id="tp", marks=soak),
        pytest.param({"kind": "zero"}, [3, 2], id="zero", marks=soak),
        pytest.param({"batch_size": 2, "loop": "steps"}, [1, 3, 2], id="iterator", marks=soak),
        pytest.param({"loop": "stream", "seek": "none"}, [2, 3], id="stream", marks=soak),
    ],
)
def test_the_training_ends_with_the_undisturbed_weights(training, options, sizes):
    jobs = training(**options)
    for ranks, stop in zip(sizes[:-1], (4, 7), strict=False):
        jobs.run(ranks, stop=stop)
    jobs.run(sizes[-1])

    assert jobs.sizes() == sizes
    assert not any(jobs.repeated_steps())
    assert f"the training is resized from {sizes[-2]} to {sizes[-1]} ranks" in jobs.log()
    jobs.assert_undisturbed()


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    "layouts",
    [
        pytest.param([("ddp", 1), ("tp", 2), ("fsdp2", 2)], id="plain-tp-fsdp2"),
        pytest.param([("fsdp2", 2), ("ddp", 1), ("fsdp2", 2)], id="fsdp2-plain", marks=soak),
        pytest.param([("ddp", 2), ("tp", 2), ("ddp", 1)], id="ddp-tp-plain", marks=soak),
    ],
)
def test_any_other_layout_is_resharded_also_on_the_same_ranks(training, layouts):
    # Square matrices do not show by their shapes how they are to be sharded.
    jobs = training(widths=(48, 48, 48, 6))
    for (kind, ranks), ending in zip(layouts, ({"stop": 4}, {"stop": 7}, {}), strict=True):
        jobs.run(ranks, kind=kind, **ending)
    jobs.assert_undisturbed()


@soak
def test_a_finished_training_is_extended_on_other_ranks(training):
    jobs = training(kind="fsdp2").run(2, epochs=1).run(3)
    jobs.assert_undisturbed()


@pytest.mark.soak(release=True)
def test_half_the_batch_continues_at_the_same_sample(training):
    jobs = training(resizable=False).run(1, stop=4, batch_size=12).run(1, batch_size=6)
    assert "the batch size was 12, and is 6" in jobs.log()
    jobs.assert_undisturbed()


def test_each_refusal_says_what_to_add_and_then_the_ranks_values_are_combined(training):
    jobs = training(meters_from=0).run(2, stop=4, resizable=False)
    assert "resizable=True" in jobs.refusal(1, resizable=False)
    names = "meter.total, progress.ids, progress.largest, progress.last, progress.losses"
    assert f"the ranks have different values in {names}. If" in jobs.refusal(1)
    jobs.run(3, per_rank=DECLARED).assert_undisturbed()

    results = jobs.results()
    names, totals, counts = zip(*(it["meter"] for it in results), strict=True)
    assert (set(names), sum(totals), sum(counts)) == (
        {"loss"},
        2 * sum(range(SAMPLES)),
        2 * SAMPLES,
    )
    assert sorted(it for each in results for it in each["progress"]["ids"]) == sorted(
        2 * list(range(SAMPLES))
    )
    lines = [line for lines in jobs.steps().values() for line in lines]
    largest = max(it["progress"]["largest"] for it in lines)
    assert max(it["progress"]["largest"] for it in results) == largest
    assert {it["norm"] for it in results} == {16}


@pytest.mark.parametrize(
    ("options", "ranks", "text"),
    [
        pytest.param({"meters_from": 0}, 2, "different values in meter.total", id="meter"),
        pytest.param({"loop": "stream"}, 1, 'pass seek="none"', id="stream", marks=soak),
    ],
)
def test_a_new_training_that_could_not_be_resized_fails_at_once(training, options, ranks, text):
    jobs = training(**options)
    assert text in jobs.refusal(ranks)
    assert len(jobs.steps()) < 6


@pytest.mark.parametrize(
    ("kind", "ranks", "text"),
    [
        ("stages", 2, "different parameters, such as model.0.bias"),
        pytest.param("fsdp1", 2, "model is sharded by FSDP1", marks=soak),
        pytest.param("experts", 4, "as experts", marks=soak),
        pytest.param("plain experts", 4, "such as model.expert", marks=soak),
    ],
)
def test_a_model_that_cannot_be_resized_is_refused_before_any_step(training, kind, ranks, text):
    jobs = training(kind=kind)
    assert text in jobs.refusal(ranks)
    assert not jobs.steps()


@soak
def test_an_average_that_differs_only_before_its_first_update_is_not_refused(spawn, tmp_path):
    source = """
        import torch, torch.distributed as dist, everstep as es
        dist.init_process_group("gloo")
        torch.manual_seed(dist.get_rank())
        net = torch.nn.Linear(4, 1)
        average = torch.optim.swa_utils.AveragedModel(net)
        model = torch.nn.parallel.DistributedDataParallel(net)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        objects = {"model": model, "optimizer": optimizer, "average": average}
        for _ in es.MemoryCheckpointer(objects, directory="resume", resizable=True).steps(4):
            model(torch.randn(2, 4)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            average.update_parameters(net)
    """
    arguments = ("--standalone", "--no-standby", "--nproc-per-node=2")
    agent = start_agent(spawn, tmp_path, *arguments, script(tmp_path, textwrap.dedent(source)))
    assert agent.wait(DEADLINE_S) == 0, agent.output()


@pytest.mark.soak(release=True)
def test_a_resize_passes_over_a_damaged_checkpoint(training):
    jobs = training(kind="fsdp2").run(2, stop=2).run(2, stop=6)
    (part,) = jobs.folder.glob(f"stored/step-{max(jobs.steps())}-*/rank-1.*")
    data = bytearray(part.read_bytes())
    data[5000] ^= 1
    part.write_bytes(data)
    jobs.run(1)

    assert f"{part.name} has a wrong checksum" in jobs.log()
    assert jobs.repeated_steps()[-1] > 0
    jobs.assert_undisturbed()


@soak
def test_a_training_that_has_begun_only_gets_a_warning(training):
    jobs = training(meters_from=0).run(2, stop=4, resizable=False).run(2)
    assert "the job keeps its size" in jobs.log()
    jobs.assert_undisturbed()


@soak
def test_another_global_batch_loses_no_sample_and_gets_a_warning(training):
    jobs = training(batch_size=5, accumulates=False).run(2, stop=3).run(3, stop=6).run(1)
    assert jobs.samples(0) == list(range(SAMPLES))
    assert "the global batch has changed from 10 to 15 samples" in jobs.log(1)
    assert "progress.samples" not in jobs.log(1)


@soak
def test_a_count_of_one_ranks_batches_gets_a_warning(training):
    jobs = training(batch_size=2, counts_batches=True).run(2, stop=4).run(1)
    assert "progress.batches grew by 3 in each step, and grows by 6" in jobs.log()
    assert "progress.samples" not in jobs.log()


@soak
def test_a_scheduler_that_counts_batches_is_refused_before_any_save(training):
    jobs = training(batch_size=2, schedules_batches=True).run(2, stop=4, resizable=False)
    assert "scheduler advanced by 3 in each step, and advances by 6" in jobs.refusal(1)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"per_rank": {"progress": "mean"}}, 'one of "sum", "max", "min", "first"'),
        ({"per_rank": ["progress"]}, "must be a dict"),
        ({"per_rank": {"no_such_meter.total": "sum"}}, "none of the objects"),
        ({"resizable": "yes"}, "must be True or False"),
    ],
)
def test_a_wrong_argument_is_explained(options, text):
    with pytest.raises(es.ConfigError, match=text):
        es.MemoryCheckpointer({"progress": {}}, **options)


@soak
def test_a_job_is_resized_from_a_url_of_the_local_disk(training, tmp_path):
    training(directory=f"local://{tmp_path}/stored").run(1, stop=4).run(2).assert_undisturbed()


@soak
def test_a_job_is_resized_from_a_bucket(training, tmp_path):
    with s3_server.running(tmp_path) as server:
        jobs = training(server.environment(), kind="fsdp2", directory=f"s3://{s3_server.BUCKET}/a")
        jobs.run(2, stop=4).run(3).assert_undisturbed()


@soak
@pytest.mark.parametrize(
    ("ending", "code", "text"),
    [("stopped", 90, "0.8"), ("finished", 0, "resized from 2 to 1 ranks")],
)
def test_a_checkpoint_of_0_8_is_resized_only_after_an_epoch(spawn, tmp_path, ending, code, text):
    unpack("0.8.0", "fsdp2", ending, tmp_path / "cwd/resume")
    source = "from tests.releases.memory_jobs import *; OPTIONS['resizable'] = True; fsdp2(2)"
    agent = start_agent(spawn, tmp_path, "--standalone", "--no-standby", script(tmp_path, source))

    assert agent.wait(DEADLINE_S) == code, agent.output()
    assert text in stderr_of(agent)
