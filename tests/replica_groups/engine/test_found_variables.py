"""A group that rejoins, and a job that resumes, have the variables that nobody has registered."""

import collections
import contextlib
import copy
import logging
import random
import threading
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader
from tqdm import tqdm

import everstep as es
from tests.replica_groups.checkpoints.training import saved
from tests.support.kit.groups import DEADLINE_S, Crash, Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap
from tests.support.kit.rejoins import said
from tests.support.waiting import wait_until

X = torch.arange(8.0).view(2, 4) / 8
DIES_AT = 6
STEPS_TOGETHER = 3
ENDLESS = 1 << 30
SOAK = pytest.mark.soak


def make_net():
    torch.manual_seed(0)
    return torch.nn.Linear(4, 1)


class Average:
    def __init__(self, net):
        self.module = copy.deepcopy(net).requires_grad_(False)
        self.updates = 0

    @torch.no_grad()
    def update(self, net):
        self.updates += 1
        for slow, fast in zip(self.module.parameters(), net.parameters(), strict=True):
            slow.lerp_(fast, 1 / self.updates)


class Failure:
    """Kills group 1 once, and tells when it has trained with the other group again."""

    def __init__(self, group, folder):
        self._mark = folder / "died"
        self._dies = group == 1 and not self._mark.exists()
        # The search gives these two to the group that rejoins. Without it, the job would not end.
        self.was_short = 0
        self.together = 0

    def is_over(self, result):
        if self._dies and result.step >= DIES_AT:
            self._mark.touch()
            raise Crash
        if result and result.participants == 1:
            self.was_short += 1
        elif result and self.was_short:
            self.together += 1
        return self.together >= STEPS_TOGETHER


def counting(manager, group, folder, shown=iter):
    failure = Failure(group, folder)
    model, optimizer = wrap(manager, make_net())
    count, best, history = 0, None, []
    state = types.SimpleNamespace(tokens=torch.zeros(()), seen=collections.Counter())
    tokens = state.tokens
    seed = 1000 * group
    files = [group, group + 2]
    generator = random.Random(group)
    for step in shown(manager.steps(ENDLESS)):
        if not (result := make_step(model, optimizer, X)):
            continue
        count += 1
        state.tokens += 10
        state.seen[step % 2] += 1
        history.append(step)
        if step == 2:
            best = {"step": step}
        seed += 1
        files.reverse()
        generator.random()
        if failure.is_over(result):
            break
    common = (count, best, history, tokens.item(), state.seen.total())
    return manager.current_step(), common, seed // 1000, sorted(files), generator.random()


@pytest.mark.parametrize(
    ("on", "shown"),
    [
        (None, iter),
        pytest.param(Processes(ranks=2), iter, marks=SOAK),
        pytest.param(None, tqdm, marks=SOAK),
    ],
)
def test_a_rejoined_group_has_the_jobs_variables_and_keeps_its_own(tmp_path, on, shown):
    survivor, *_, rejoined = run_groups(2, counting, tmp_path, shown, on=on)

    steps = survivor[0]
    expected = (steps, {"step": 2}, list(range(steps)), 10 * steps, steps)
    assert survivor[:4] == (steps, expected, 0, [0, 2])
    assert rejoined[:4] == (steps, expected, 1, [1, 3])
    assert rejoined[4] != survivor[4]


def test_a_rejoined_group_has_the_sums_of_the_epoch_and_the_earlier_epochs(tmp_path):
    def script(manager, group):
        def train_epoch():
            batches = 0
            is_over = False
            for batch in sampler.batches(loader):
                result = make_step(model, optimizer, batch)
                batches += bool(result)
                is_over |= failure.is_over(result)
            return batches, is_over

        failure = Failure(group, tmp_path)
        model, optimizer = wrap(manager, make_net())
        dataset = torch.rand(100, 4)
        sampler = es.DistributedSampler(manager, dataset, batch_size=1)
        loader = DataLoader(dataset, batch_sampler=sampler)
        lengths, rate = [], 1.0
        for _ in sampler.epochs(1000):
            rate *= 0.5
            batches, is_over = train_epoch()
            lengths.append(batches)
            if is_over:
                break
        return manager.current_step(), lengths, rate

    survivor, rejoined = run_groups(2, script)

    assert survivor == rejoined
    steps, lengths, rate = rejoined
    assert (sum(lengths), rate) == (steps, 0.5 ** len(lengths))


def test_a_value_that_a_restarted_script_loads_from_its_own_file_is_copied_too(tmp_path):
    def script(manager, group):
        failure = Failure(group, tmp_path)
        model, optimizer = wrap(manager, make_net())
        file = tmp_path / "count.pt"
        count = torch.load(file) if file.exists() else 0
        for step in manager.steps(ENDLESS):
            result = make_step(model, optimizer, X)
            count += bool(result)
            if step == 2:
                manager.save(count, file)
            if failure.is_over(result):
                break
        return count - manager.current_step()

    assert run_groups(2, script) == [0, 0]


def test_a_group_that_joins_a_job_of_one_keeps_its_own_seed():
    has_trained_alone = threading.Event()

    def script(manager, group):
        model, optimizer = wrap(manager, make_net())
        seed, together = 1000 * group, 0
        for _ in manager.steps(ENDLESS):
            result = make_step(model, optimizer, X)
            has_trained_alone.set()
            seed += 1e-6
            together += result.participants == 2
            if together == STEPS_TOGETHER:
                return seed // 1000
        return None

    def run(group):
        assert group == 0 or has_trained_alone.wait(DEADLINE_S)
        with es.Manager(lighthouse=lighthouse.address, replica_group_id=group) as manager:
            return script(manager, group)

    settings = es.LighthouseSettings(port=0, join_timeout_s=0.1)
    with es.Lighthouse.in_thread(settings) as lighthouse, ThreadPoolExecutor(2) as threads:
        assert list(threads.map(run, range(2))) == [0, 1]


def test_a_block_behind_a_flag_runs_again_and_only_once(tmp_path, caplog):
    def script(manager, group):
        failure = Failure(group, tmp_path)
        net = make_net()
        model, optimizer = wrap(manager, net)
        is_warm, phase, scale = False, "warm-up", 1
        for step in manager.steps(ENDLESS):
            if step >= 2 and not is_warm:
                net.register_forward_hook(lambda _module, _inputs, output: output / 2)
                scale *= 10
                is_warm = True
            if step >= 3 and phase == "warm-up":
                net.register_forward_hook(lambda _module, _inputs, output: output / 3)
                phase = "main"
            if failure.is_over(make_step(model, optimizer, X)):
                break
        return scale, net(X)

    (one, output), (other, other_output) = run_groups(2, script)

    assert one == other == 10
    assert said(caplog, "`scale` changes only in a block that a flag guards", logging.WARNING)
    assert_same_weights([output, other_output])


def averaging(manager, group, folder, how):
    failure = Failure(group, folder)
    net = make_net()
    model, optimizer = wrap(manager, net)
    average = Average(net)
    shadows = []
    if how == "tensors":
        shadows, average = [it.detach().clone() for it in net.parameters()], None
    elif how == "registered":
        manager.register("average", average.module)
    elif how == "function":
        module = average.module
        manager.register_state_dict_fn(
            "average", module.load_state_dict, lambda: module.state_dict()
        )
    running_loss = torch.zeros(1)
    for _ in manager.steps(ENDLESS):
        if result := make_step(model, optimizer, X):
            running_loss += 1
            if average:
                average.update(net)
            for slow, fast in zip(shadows, net.parameters(), strict=False):
                slow.lerp_(fast.detach(), 0.1)
        if failure.is_over(result):
            break
    return shadows or average.module.state_dict(), running_loss


@pytest.fixture
def _default_join_mode(monkeypatch):
    """The release check chooses a mode for all other tests."""
    monkeypatch.delenv("EVERSTEP_JOIN", raising=False)


@pytest.mark.usefixtures("_default_join_mode")
@pytest.mark.parametrize(
    "how", ["module", pytest.param("tensors", marks=pytest.mark.soak(release=True))]
)
def test_a_job_with_a_found_average_joins_by_waiting_and_says_so_once(tmp_path, caplog, how):
    assert_same_weights(run_groups(2, averaging, tmp_path, how))

    (line,) = said(caplog, "pause while a group rejoins", logging.WARNING)
    assert ("shadows" if how == "tensors" else "average") in line
    assert "manager.register()" in line


@pytest.mark.usefixtures("_default_join_mode")
@pytest.mark.parametrize("how", ["registered", "function"])
def test_registering_the_average_avoids_the_pause_and_a_running_loss_causes_none(
    tmp_path, caplog, how
):
    assert_same_weights(run_groups(2, averaging, tmp_path, how))

    assert not said(caplog, "pause while a group rejoins", logging.WARNING)


def test_a_flat_average_is_copied_although_the_groups_have_used_different_seeds(tmp_path):
    def script(manager, group):
        failure = Failure(group, tmp_path)
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net)
        average = parameters_to_vector(net.parameters()).detach()
        for _ in manager.steps(ENDLESS):
            result = make_step(model, optimizer, X)
            average.lerp_(parameters_to_vector(net.parameters()).detach(), 0.01)
            if failure.is_over(result):
                return average
        return None

    assert_same_weights(run_groups(2, script))


def test_a_scheduler_is_left_to_the_optimizer_and_a_scaler_is_copied(tmp_path):
    def script(manager, group):
        failure = Failure(group, tmp_path)
        model, optimizer = wrap(manager, make_net())
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0, growth_factor=1.01, growth_interval=2)
        for _ in manager.steps(ENDLESS):
            optimizer.zero_grad()
            scaler.scale(model(X).square().mean()).backward()
            result = scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            if result is not None and failure.is_over(result):
                break
        return scheduler.last_epoch - manager.current_step(), scaler.state_dict()

    survivor, rejoined = run_groups(2, script)

    assert survivor == rejoined
    assert survivor[0] == 0


def test_a_counter_that_ends_a_warm_up_is_copied(tmp_path):
    def script(manager, group):
        failure = Failure(group, tmp_path)
        model, optimizer = wrap(manager, make_net())
        is_warm, count, cold_steps = False, 0, 0
        for _ in manager.steps(ENDLESS):
            if not is_warm:
                count += 1
                if count >= 4:
                    is_warm = True
            cold_steps += not is_warm
            if failure.is_over(make_step(model, optimizer, X)):
                break
        return cold_steps

    assert run_groups(2, script) == [3, 3]


def test_an_object_with_state_that_the_loop_creates_is_named(tmp_path, caplog):
    with es.Manager() as manager:
        net = make_net()
        model, optimizer = wrap(manager, net)
        es.Checkpointer(manager, tmp_path)
        probe = None
        for step in manager.steps(5):
            make_step(model, optimizer, X)
            if step == 1:
                probe = torch.nn.Linear(3, 3)
            if probe is not None:
                probe.bias.data += 1

    assert len(said(caplog, "the loop creates `probe`", logging.WARNING)) == 1


def test_a_number_that_only_the_main_rank_changes_is_named(caplog):
    def script(manager, _):
        model, optimizer = wrap(manager, make_net())
        best, count = 0, 0
        for step in manager.steps(5):
            make_step(model, optimizer, X)
            count += 1
            if manager.is_main and step > best:
                best = step
        return best, count

    run_groups(2, script)

    (line,) = said(caplog, "only the main rank changes", logging.WARNING)
    assert "`best`" in line


# ---- checkpoints


def train(folder, epochs, stop_at=None, **options):
    """Train with a Checkpointer until the step `stop_at`, and return the variables at the end."""
    with contextlib.suppress(es.GroupDrained), es.Manager(**options) as manager:
        net = make_net()
        model, optimizer = wrap(manager, net, sgd(net, momentum=0.9))
        dataset = torch.arange(20.0).view(5, 4) / 20
        sampler = es.DistributedSampler(manager, dataset, batch_size=1)
        loader = DataLoader(dataset, batch_sampler=sampler)
        es.Checkpointer(manager, folder)
        average, count, lengths = Average(net), 0, []
        for _ in sampler.epochs(epochs):
            batches = 0
            for batch in sampler.batches(loader):
                result = make_step(model, optimizer, batch)
                average.update(net)
                count += bool(result)
                batches += 1
                if result and result.step == stop_at:
                    manager.drain()
            lengths.append(batches)
            manager.allreduce(torch.zeros(1)).wait()
        return (count, lengths, average.updates), average.module.state_dict()


@pytest.mark.parametrize(
    "stop_at",
    [
        pytest.param(5, marks=pytest.mark.soak(release=True)),
        7,
        *(pytest.param(it, marks=SOAK) for it in (1, 4, 9, 14)),
    ],
)
def test_a_job_that_was_stopped_ends_as_an_undisturbed_one(tmp_path, stop_at):
    counts, average = train(tmp_path / "undisturbed", 3)
    train(tmp_path / "stopped", 3, stop_at)
    assert saved(tmp_path / "stopped")[-1] in (stop_at, stop_at + 1)

    resumed_counts, resumed_average = train(tmp_path / "stopped", 3)

    assert resumed_counts == counts == (15, [5, 5, 5], 15)
    assert_same_weights([average, resumed_average])


@pytest.mark.parametrize("epochs", [2, 3])
def test_a_finished_job_has_its_variables_when_it_is_run_again_or_extended(tmp_path, epochs):
    train(tmp_path, 2)

    assert train(tmp_path, epochs)[0] == (5 * epochs, [5] * epochs, 5 * epochs)


@pytest.mark.parametrize(
    ("options", "expected"),
    [({"ignore": ["count"]}, (5, [5, 5, 5], 15)), ({"find_state": False}, (5, [5], 5))],
)
def test_what_is_ignored_starts_over(tmp_path, options, expected):
    train(tmp_path, 2)

    assert train(tmp_path, 3, **options)[0] == expected


def test_a_wrong_name_is_refused_before_the_first_step(tmp_path):
    with pytest.raises(es.ConfigError, match="Did you mean 'lengths'"):
        train(tmp_path, 1, ignore=["lenghts"])
    with pytest.raises(es.ConfigError, match=r'as in ignore=\["done"\]'):
        es.Manager(ignore="count")


def test_variables_that_change_between_two_loops_are_saved(tmp_path):
    def run(stop_at):
        with contextlib.suppress(es.GroupDrained), es.Manager() as manager:
            model, optimizer = wrap(manager, make_net())
            es.Checkpointer(manager, tmp_path)
            ends = []
            for phase in range(3):
                for step in manager.steps(4 * (phase + 1)):
                    make_step(model, optimizer, X)
                    if step == stop_at:
                        manager.drain()
                ends.append(manager.current_step())
            return ends

    assert run(stop_at=9) is None
    assert run(stop_at=None) == [4, 8, 12]


def test_an_emergency_save_has_the_variables_of_the_last_boundary(tmp_path):
    def run(stuck_at):
        with es.Manager(drain_grace_s=1000) as manager:
            model, optimizer = wrap(manager, make_net())
            es.Checkpointer(manager, tmp_path)
            begun, total, best, rows = 0, torch.zeros(()), None, []
            rare, counts, sums = torch.zeros(2), [0, 0], {"begun": torch.zeros(())}
            for step in manager.steps(30):
                rows += [] if step % 10 else [[]]
                rows[-1].append(step)
                begun += 1
                sums["begun"] += 1
                total += step
                if step == stuck_at:
                    manager.drain()
                    wait_until((tmp_path / f"step-{step}/.metadata").exists, DEADLINE_S)
                    raise Crash
                make_step(model, optimizer, X)
                if step == 20:
                    best = step
                if step == 21:
                    rare.add_(1)
                if step == 22:
                    counts[1] += 1
            assert sums["begun"] == begun
            return begun, total.item(), best, rare.tolist(), counts, list(map(len, rows))

    with pytest.raises(Crash):
        run(stuck_at=23)

    assert run(stuck_at=None) == (30, sum(range(30)), 20, [1, 1], [0, 1], [10] * 3)


@SOAK
@pytest.mark.parametrize("remedy", [None, "register", "ignore"])
def test_an_average_beyond_the_limit_is_refused_at_once_and_the_remedies_work(tmp_path, remedy):
    options = {"ignore": ["average"]} if remedy == "ignore" else {}
    refusal = pytest.raises(es.ConfigError, match=r"`average`.*512 MiB.*manager\.register\(\)")
    with contextlib.nullcontext() if remedy else refusal, es.Manager(**options) as manager:
        model, optimizer = wrap(manager, make_net())
        es.Checkpointer(manager, tmp_path)
        average = torch.nn.Embedding(130 << 10, 1 << 10, _weight=torch.zeros(130 << 10, 1 << 10))
        if remedy == "register":
            manager.register("average", average)
        for _ in manager.steps(5):
            make_step(model, optimizer, X)
            average.weight.data += 1
    assert manager.current_step() == (5 if remedy else 1)
