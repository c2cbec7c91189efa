"""Weights that turn NaN, or that differ between DDP's ranks, never let a job finish."""

import pytest

import everstep as es
from everstep.core.memory.history import StageHistory
from everstep.core.memory.parts import CheckpointId
from tests.memory.jobs import spans
from tests.memory.tiny_jobs import folders, joining

SOAK = pytest.mark.soak
RESTARTS = "--no-standby --max-restarts 3"
TWO_RANKS = f"{RESTARTS} --nproc-per-node 2"

DDP = """
    import everstep as es
    from torch import nn
    from torch.nn.parallel import DistributedDataParallel as DDP

    dist.init_process_group("gloo")
    torch.manual_seed(RANK)
    say("started", "")

    def make_model(width=4096):
        return nn.Sequential(nn.Linear(2, width), nn.BatchNorm1d(width))

    def train(model, passed=None, before=lambda step: None, steps=16, rate=0, **options):
        parameters = model.parameters()
        optimizer = torch.optim.Adam(parameters, rate) if rate else torch.optim.SGD(parameters, 0.1)
        objects = {"model": passed or model, "optimizer": optimizer}
        memory = es.MemoryCheckpointer(objects, every_steps=2, **options)
        for step in memory.steps(steps):
            wait_for_save(memory)
            (before(step) or model)(torch.randn(4, 2)).tanh().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
"""


@pytest.mark.parametrize(
    "mask", ["0.0", pytest.param("-torch.inf", marks=pytest.mark.soak(release=True))]
)
def test_a_job_goes_back_after_each_fault_that_does_not_recur(job, mask):
    # After the kill, one fault comes before the next save, and one in the last step.
    source = f"""
        t = Tiny()
        t.optimizer.add_param_group(dict(params=[torch.nn.Parameter(torch.tensor({mask}))]))
        for step in t.memory.steps(20):
            is_faulty = step in (4, 19) and Path("once-kill-0").exists() and once(step)
            t.train(torch.nan if is_faulty else 1.0)
            if step == 4 and once("kill"): die()
        t.finish()
    """
    run = job(source, options=RESTARTS).wait()

    assert run.steps == spans((1, 5), (5, 11), (5, 20), (19, 20))
    assert run.said("weight") == ["20.0"]
    assert "Diverged: at step 11, model.weight is no longer finite" in run.log


@pytest.mark.parametrize(
    ("ending", "restarts"),
    [
        ("if step == 6: break", 3),
        pytest.param("pass", 3, marks=SOAK),
        pytest.param("pass", 0, marks=SOAK),
        pytest.param("if step == 6: sys.exit(0)", 3, marks=SOAK),
    ],
)
def test_weights_that_break_again_end_the_job_with_its_good_checkpoint_stored(
    job, tmp_path, ending, restarts
):
    source = f"""
        t = Tiny(directory="kept")
        loop = t.memory.steps(7)
        for step in loop:
            t.train(torch.nan if step == 4 and RANK == 1 else 1.0)
            {ending}
        t.finish()
    """
    run = job(source, options=f"{TWO_RANKS} --max-restarts {restarts}").wait(93)

    assert run.steps == (spans((1, 7), (5, 7)) if restarts else spans((1, 7)))
    assert not run.said("weight")
    assert ("again after the job has gone back to step 4" in run.log) == bool(restarts)
    assert folders(tmp_path / "kept")[-1] == "step-4"
    assert "saved step 4; the same command resumes from there" in run.log


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("amount", "ending", "repetitions"),
    [
        ("torch.nan", "sys.exit(1)", 1),
        pytest.param("torch.nan", "raise RuntimeError('the loss is not finite')", 1, marks=SOAK),
        pytest.param("1.0", "raise RuntimeError('the weights are not the cause')", 2, marks=SOAK),
    ],
)
def test_a_script_that_fails_with_broken_weights_goes_back_once_and_keeps_its_good_checkpoint(
    job, tmp_path, amount, ending, repetitions
):
    source = f"""
        def main():
            t = Tiny(directory="kept")
            for step in t.memory.steps(20):
                t.train({amount} if step == 4 else 1.0)
                if step == 4: {ending}
        main()
    """
    run = job(source, options="--no-standby --max-restarts 2").wait(93)

    assert run.steps == spans((1, 5), *[(5, 5)] * repetitions)
    assert ("model.weight is no longer finite" in run.log) == (amount == "torch.nan")
    assert folders(tmp_path / "kept")[-1] == "step-4"


def test_found_modules_the_optimizers_state_and_weights_that_begin_broken_are_checked(job):
    source = """
        import copy
        def trial(name, model):
            optimizer = torch.optim.Adam(model.parameters())
            model.register_buffer("lowest", torch.tensor(torch.inf))
            average = copy.deepcopy(model[0]).requires_grad_(False)
            ignore = ["average"] if name == "ignored" else []
            objects = {"model": model, "optimizer": optimizer}
            memory = es.MemoryCheckpointer(objects, every_steps=2, name=name, ignore=ignore)
            for step in memory.steps(4):
                wait_for_save(memory)
                model[:2](torch.randn(4, 2)).sum().backward()
                optimizer.step()
                average.bias.lerp_(model[0].bias.data, 0.1)
                if step == 3 and name in ("average", "ignored"):
                    average.bias.fill_(torch.nan)
                model.lowest.fill_(torch.inf if step == 3 else 0.0)
                if (step, name) in ((3, "moment"), (3, "overflow"), (0, "first_overflow")):
                    value = torch.nan if name == "moment" else torch.inf
                    optimizer.state[model[0].bias]["exp_avg_sq"].fill_(value)
                if step == 3 and name == "statistics":
                    model[1].running_mean.fill_(torch.nan)

        for name in sys.argv[1:]:
            if name != "next_stage":
                layers = torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2)
                model = torch.nn.Sequential(*layers)
            for it in {"loaded": model, "unused": model[2]}.get(name, model[:0]).parameters():
                it.data.fill_(torch.nan)
            try:
                trial(name, model)
            except es.Diverged as error:
                say("raised", name, str(error).split()[3])
    """
    broken = [
        "average",
        "moment",
        "overflow",
        "first_overflow",
        "loaded",
        "statistics",
        "next_stage",
    ]
    run = job(source, "ignored", "unused", *broken).wait()

    assert run.said("raised") == [
        "average average.bias",
        "moment optimizer.state[1].exp_avg_sq",
        "overflow optimizer.state[1].exp_avg_sq",
        "first_overflow optimizer.state[1].exp_avg_sq",
        "loaded model.0.weight",
        "statistics model.1.running_mean",
        "next_stage model.1.running_mean",
    ]
    assert run.log.count("the weights are finite again") == 4


@pytest.mark.parametrize(
    "has_variants", [False, pytest.param(True, marks=pytest.mark.soak(release=True))]
)
def test_a_sweep_catches_broken_trials_on_all_ranks_and_healthy_trials_finish(job, has_variants):
    source = f"""{DDP}
    def trial(name):
        inner = make_model(1500 if name == "flipped_small" else 4096)
        inner[0].requires_grad_(name != "flipped_frozen")
        inner.register_buffer("mask", torch.tensor(-torch.inf))
        inner.register_buffer("cache", torch.zeros(1), persistent=False)
        if name == "max_norm":
            inner[0].table = nn.Embedding(2, 64, max_norm=1.0)
            inner[0].register_forward_hook(lambda it, _, out: out + it.table(torch.tensor(RANK)).sum())
        if name == "ignored":
            DDP._set_params_and_buffers_to_ignore_for_model(inner, ["0.bias"])
        group = dist.new_subgroups(1)[0] if name == "subgroup" else None
        model = DDP(inner, process_group=group, broadcast_buffers=False)
        if name == "own_bias":
            inner[0].bias.data += RANK

        def before(step):
            inner.cache.fill_(torch.nan)
            if name.startswith("flipped") and (step, RANK) == (15 if "last" in name else 5, 1):
                inner[1].weight.data += "last" in name
                inner[0].weight.data.view(torch.int32)[0, 0] ^= 1 << 22
            if RANK == 0 and (name, step) in (("merged", 5), ("merged_first", 0), ("merged_last", 15)):
                inner[0].weight.data.add_(3.0).sub_(3.0)
            if name in ("statistics", "repaired", "lifted") and (step, RANK) == (5, 1):
                inner[1].running_mean[0] = torch.nan
            if name == "repaired" and step == 8:
                inner[1].reset_running_stats()
            return inner if name in ("bypassed", "local_sgd") and step > 2 else model

        checks = dict(local_sgd="finite", lifted=False).get(name, True)
        train(model, inner if name == "bypassed" else model, before, name=name, check_weights=checks)

    for name in sys.argv[1:]:
        try:
            trial(name)
        except (es.Diverged, es.ReplicasDiffer) as error:
            print("raised", name, type(error).__name__, flush=True)
    """
    healthy = ["right", "own_bias", "lifted", "merged"]
    differing = ["flipped"]
    if has_variants:
        healthy += ["subgroup", "ignored", "repaired", "local_sgd", "flipped_frozen", "max_norm"]
        healthy += ["merged_first", "merged_last"]
        differing += ["bypassed", "flipped_small", "flipped_last"]
    run = job(source, *differing, "statistics", *healthy, options=TWO_RANKS).wait()

    expected = [*(f"{it} ReplicasDiffer" for it in differing), "statistics Diverged"]
    assert sorted(run.said("raised")) == sorted(expected * 2)
    assert len(run.said("started")) == 1
    assert "statistics: the job has diverged: at step 11, model.module.1.running_mean" in run.log
    assert "own_bias: model.module.0.bias has differed between DDP's ranks since" in run.log
    assert run.log.count("Such parameters are no longer compared") == (5 if has_variants else 1)


@pytest.mark.parametrize(
    "mistake",
    [
        "train(model, before=lambda _: model.module)",
        pytest.param(
            "model = DDP(nn.Sequential(nn.Linear(2, 64, False)).bfloat16()); "
            "train(model, before=lambda _: lambda x: model.module(x.bfloat16()), rate=1e-3)",
            marks=SOAK,
        ),
        pytest.param("[it.data.add_(RANK) for it in model.parameters()]; train(model)", marks=SOAK),
    ],
)
def test_ranks_that_differ_at_the_first_save_get_code_90_and_no_restart(job, mistake):
    run = job(f"{DDP}\n    model = DDP(make_model())\n    {mistake}", options=TWO_RANKS).wait(90)

    assert len(run.said("started")) == 1
    assert "at step 1, model.module.0.weight differs between DDP's ranks from the start" in run.log
    assert 'pass check_weights="finite"' in run.log


@SOAK
@pytest.mark.parametrize("code", [0, 93])
def test_all_nodes_go_back_or_end_together(job, lighthouse, code):
    source = f"""
        t = Tiny()
        for step in t.memory.steps(16):
            is_faulty = (step, RANK) == (4, 1) and ({code} or once("fault"))
            t.train(torch.nan if is_faulty else 1.0)
    """
    options = f"{joining(lighthouse)} --nnodes 2 --no-standby --max-restarts auto"
    nodes = [job(source, options=f"{options} --node-name node{it}") for it in range(2)]

    steps = [step for it in nodes for step in it.wait(code).steps]
    assert sorted(steps) == sorted(spans((1, 11), (5, 11 if code else 16)))


@SOAK
def test_a_rank_that_runs_out_of_data_under_join_does_not_wait_for_the_others(job):
    source = f"""{DDP}
    model = DDP(make_model())
    with model.join():
        train(model, steps=5 + 3 * RANK)
    """
    run = job(source, options=TWO_RANKS).wait()

    assert len(run.said("started")) == 1


@SOAK
@pytest.mark.parametrize(
    "call",
    [
        "es.restartable()(main)()",
        "torch.multiprocessing.start_processes(main, start_method='fork')",
    ],
)
def test_a_wrapper_around_the_training_goes_back_once_too(job, call):
    source = f"""
        import everstep as es
        def main(*_):
            t = Tiny()
            for step in t.memory.steps(20):
                t.train(torch.nan if step == 4 else 1.0)
        {call}
    """
    assert job(source, options=RESTARTS).wait(93).steps == spans((1, 11), (5, 11))


@pytest.mark.parametrize(
    ("fields", "good_step", "has_recurred"),
    [
        ({}, 0, True),
        ({}, 11, True),
        ({}, 12, False),
        ({"broken_at": CheckpointId()}, 0, False),
        ({"rollback_generation": 6}, 4, False),
        ({"rejected_before": CheckpointId(6)}, 4, False),
    ],
)
def test_broken_weights_have_recurred_unless_the_job_has_got_further_or_changed_its_course(
    fields, good_step, has_recurred
):
    history = StageHistory(**{"broken_at": CheckpointId(4, 11)} | fields)

    assert StageHistory().merge(history).has_broken_since(good_step) == has_recurred


def test_a_wrong_value_of_check_weights_is_refused():
    with pytest.raises(es.ConfigError, match='check_weights must be True, False or "finite"'):
        es.MemoryCheckpointer({"progress": {}}, check_weights="ddp")
