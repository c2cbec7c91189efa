"""A group that holds the newest state, and cannot continue, saves its last committed step."""

import contextlib
import copy
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import everstep as es
from everstep.replica_groups.checkpoints.election import Elections
from everstep.replica_groups.checkpoints.ownership import Ownership
from everstep.replica_groups.engine.member.emergency_save_need import STALL_S
from everstep.replica_groups.engine.state.live_state import Election
from everstep.storage.file_system import Storage
from tests.replica_groups.checkpoints.training import make_net, saved, wait_for_saves
from tests.support.kit.groups import DEADLINE_S, Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap
from tests.support.waiting import wait_until

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)")


def complete(folder):
    return [step for step in saved(folder) if (folder / f"step-{step}/.metadata").exists()]


def weights_in(folder, step, name="model"):
    state = {name: make_net().state_dict()}
    dcp.load(state, checkpoint_id=folder / f"step-{step}")
    return state[name]


def state_of(net):
    return copy.deepcopy(net.state_dict())


def wait_for_step(folder, step):
    wait_until(lambda: step in complete(folder), DEADLINE_S, every_s=0.1, what=f"step {step}")


# ---- a group that waits


class Ended(Exception):
    """Ends a script, so that it writes no last checkpoint. Its group does not come back."""


def survivor(folder, meanwhile, change=lambda net: None):
    """Let group 1 wait in step 6 for a peer, until `meanwhile(manager)` has returned.

    Then its lighthouse goes, and it is asked to leave. Return its weights of step 5.
    """

    def script(manager, group):
        net = make_net()
        model, optimizer = wrap(manager, net, torch.optim.AdamW(net.parameters()))
        es.Checkpointer(manager, folder, every_steps=2, keep=1)
        for _ in manager.steps(5):
            make_step(model, optimizer, torch.randn(6, 4))
            wait_for_saves()
        if group == 0:
            return manager.__exit__(Ended, Ended(), None)
        committed = state_of(net)
        wait_until(lambda: manager.num_participants() == 1)
        watched = threads.submit(watch, manager)
        manager.start_step()
        change(net)
        with pytest.raises(es.GroupDrained):
            make_step(model, optimizer, torch.randn(6, 4))
        watched.result()
        return committed

    def watch(manager):
        try:
            meanwhile(manager)
        finally:
            running.close()
            manager.drain()

    with contextlib.ExitStack() as running, ThreadPoolExecutor(1) as threads:
        lighthouse = running.enter_context(es.Lighthouse.in_thread(es.LighthouseSettings(port=0)))
        return run_groups(
            2, script, lighthouse=lighthouse.address, min_replicas=2, drain_grace_s=0.1
        )[1]


def waited_s(manager):
    return manager.metrics()["everstep/seconds_waiting"]


@pytest.mark.soak(release=True)
def test_a_group_that_stalls_saves_its_step_and_deletes_and_claims_nothing(tmp_path):
    def watch(manager):
        for claim in tmp_path.glob(".owner-*"):
            claim.unlink()
        wait_for_step(tmp_path, 5)
        assert waited_s(manager) >= STALL_S - 1

    committed = survivor(tmp_path, watch)
    # BatchNorm's statistics have moved on in the pass that could not commit.
    assert_same_weights([committed, weights_in(tmp_path, 5)])
    assert saved(tmp_path) == [2, 4, 5]
    assert not [*tmp_path.glob(".owner-*"), *tmp_path.glob("*/*.rescue-*")]


def test_the_last_holder_saves_when_it_is_asked_to_leave_and_not_when_its_time_is_up(tmp_path):
    with es.Lighthouse.in_thread(es.LighthouseSettings(port=0, join_timeout_s=0.1)) as lighthouse:
        manager = es.Manager(lighthouse=lighthouse.address, replica_group_id=0, drain_grace_s=1000)
        manager.start()
        model, optimizer = wrap(manager, make_net())
        es.Checkpointer(manager, tmp_path)
        for _ in manager.steps(5):
            make_step(model, optimizer, torch.randn(6, 4))
    try:
        manager.drain()
        # Without a lighthouse nobody lets the group go, so it trains on.
        wait_until(lambda: make_step(model, optimizer, torch.randn(6, 4)) and complete(tmp_path))
        for _ in range(100):
            make_step(model, optimizer, torch.randn(6, 4))
        assert len(saved(tmp_path)) == 1
    finally:
        manager.shutdown()


@torch.no_grad()
def add_noise(net):
    net[0].weight[0, 0] += 1


def add_noise_unseen_by_torch(net):
    net[2].weight.data.add_(1e-3)


def swap_in_an_average(net):
    net[0].weight.data = torch.zeros(8, 4)


@pytest.mark.parametrize(
    "change",
    [
        add_noise,
        add_noise_unseen_by_torch,
        pytest.param(swap_in_an_average, marks=pytest.mark.soak(release=True)),
    ],
)
def test_weights_that_the_script_has_changed_within_a_step_are_never_saved(
    tmp_path, change, caplog
):
    survivor(tmp_path, lambda manager: wait_until(lambda: waited_s(manager) > 1), change)
    assert saved(tmp_path) == [2, 4]
    assert "the script has changed its weights since that step" in caplog.text


def test_a_job_that_is_stopped_between_the_two_passes_of_sam_saves_the_real_weights(tmp_path):
    def script(manager, group):
        net = make_net()
        model, optimizer = wrap(manager, net)
        es.Checkpointer(manager, tmp_path)
        with contextlib.suppress(es.GroupDrained):
            # In one of Everstep's loops, the stop would wait for the next top.
            for step in range(100):
                weight = net[0].weight.detach().clone()
                if step == 5:
                    manager.drain()
                    wait_until(
                        lambda: manager._engine.participant.session.runtime.replica.newest_proposal
                    )
                model(torch.randn(6, 4)).sum().backward()
                net[0].weight.data += 1
                optimizer.zero_grad()
                model(torch.randn(6, 4)).sum().backward()
                net[0].weight.data.copy_(weight)
                optimizer.step()
                optimizer.zero_grad()
        return weight

    (weight,) = run_groups(1, script)
    assert saved(tmp_path) == [5]
    assert torch.equal(weights_in(tmp_path, 5)["0.weight"], weight)


# ---- steps that take long


def accumulates_until_saved(manager, group, folder, shards):
    """Step 4 has as many batches as it takes until step 3 is saved."""
    torch.manual_seed(0)
    net = make_net()
    if shards:
        fully_shard(net[0])
        fully_shard(net)
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, folder)
    for _ in manager.steps(3):
        make_step(model, optimizer, torch.ones(6, 4).cumsum(0))
    committed = {name: whole(value) for name, value in net.state_dict().items()}
    manager.start_step()
    manager.drain()

    def accumulate():
        with model.no_sync():
            model(torch.randn(6, 4)).sum().backward()
        has_seen = torch.tensor(complete(folder) == [3], dtype=torch.int64)
        if torch.distributed.is_initialized():
            torch.distributed.all_reduce(has_seen, torch.distributed.ReduceOp.MIN)
        return has_seen

    wait_until(accumulate, DEADLINE_S)
    model(torch.randn(6, 4)).sum().backward()
    assert optimizer.step().step == 4
    return committed


def whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).clone()


@pytest.mark.parametrize(
    "shards", [False, pytest.param(True, marks=pytest.mark.soak(release=True))]
)
def test_a_group_of_two_ranks_saves_within_a_long_step_and_then_completes_that(tmp_path, shards):
    on = Processes(ranks=2, has_process_group=True)
    committed, _ = run_groups(1, accumulates_until_saved, tmp_path, shards, on=on)
    assert_same_weights([committed, weights_in(tmp_path, 3)])
    assert complete(tmp_path) == [3, 4]


def test_a_group_that_leaves_while_another_stays_saves_nothing(tmp_path):
    def script(manager, group):
        model, optimizer = wrap(manager, make_net())
        es.Checkpointer(manager, tmp_path)
        with contextlib.suppress(es.GroupDrained):
            for step in manager.steps(5):
                if step == 2 and group == 0:
                    manager.drain()
                    since = manager.metrics()["everstep/seconds_training"]
                    wait_until(lambda: has_trained_for(manager, since + 2))  # noqa: B023
                make_step(model, optimizer, torch.randn(6, 4))

    def has_trained_for(manager, seconds):
        manager.start_step()
        return manager.metrics()["everstep/seconds_training"] > seconds

    run_groups(2, script)
    assert saved(tmp_path) == [5]


def test_diloco_saves_the_agreed_weights_and_not_those_of_its_inner_steps(tmp_path):
    net = make_net()
    with contextlib.suppress(KeyboardInterrupt), es.Manager() as manager:
        adam = torch.optim.AdamW(net.parameters())
        diloco = es.DiLoCo(manager, net, adam, sync_every=4)
        es.Checkpointer(manager, tmp_path)
        for _ in range(10):
            net(torch.randn(6, 4)).sum().backward()
            if diloco.step():
                agreed = net[0].weight.detach().clone()
        raise KeyboardInterrupt
    assert not torch.equal(net[0].weight, agreed)
    assert torch.equal(weights_in(tmp_path, 2, "diloco.model")["0.weight"], agreed)


# ---- exceptions


class Samples:
    """A data set whose storage fails, once `is_readable` returns False."""

    def __init__(self, is_readable):
        self._is_readable = is_readable

    def __len__(self):
        return 6000

    def __getitem__(self, index):
        if not self._is_readable():
            raise OSError("the data cannot be read")
        return torch.full((4,), float(index % 7))


def by_sampler(manager, data):
    sampler = es.DistributedSampler(manager, data, batch_size=6)
    return sampler.batches(DataLoader(data, batch_sampler=sampler))


def by_shards(manager, data):
    def read(shard):
        return (torch.stack([data[row] for row in range(6)]) for _ in range(1000))

    return es.ShardedLoader(manager, range(8), read, outage_timeout_s=0)


def by_own_loader(manager, data):
    batches = iter(DataLoader(data, batch_size=6))
    return (next(batches) for _ in manager.steps(1000))


def trains_until_the_data_fail(manager, group, folder, draw, fails=lambda group: True):
    net = make_net()
    # The ranks of a group get different data, and each trains its own network.
    model = es.DistributedDataParallel(manager, net, ranks="parts")
    optimizer = es.Optimizer(manager, sgd(net))
    es.Checkpointer(manager, folder)
    steps = []
    for x in draw(manager, Samples(lambda: len(steps) < 4 or not fails(group))):
        steps.append(make_step(model, optimizer, x).step)
        if manager.is_main:
            torch.save(net.state_dict(), folder / f"after-{steps[-1]}.pt")
        if steps[-1] == 8:
            return


@pytest.mark.parametrize(
    "draw",
    [by_sampler, pytest.param(by_shards, marks=pytest.mark.soak(release=True)), by_own_loader],
)
def test_an_exception_of_the_data_loader_saves_the_last_step_first(tmp_path, draw):
    with pytest.raises(OSError, match="cannot be read"), es.Manager() as manager:
        trains_until_the_data_fail(manager, 0, tmp_path, draw)
    # A shard has read one more batch ahead while its data could be read.
    last = 5 if draw is by_shards else 4
    assert saved(tmp_path) == [last]
    assert_same_weights([torch.load(tmp_path / f"after-{last}.pt"), weights_in(tmp_path, last)])


def on_the_last_rank(group):
    return torch.distributed.get_rank() == torch.distributed.get_world_size() - 1


@pytest.mark.parametrize(
    ("groups", "ranks"), [(3, 1), pytest.param(2, 2, marks=pytest.mark.soak(release=True))]
)
def test_if_the_data_fail_in_all_groups_at_once_one_of_them_saves(tmp_path, groups, ranks):
    on = Processes(ranks=ranks, has_process_group=True, may_fail=True)
    arguments = tmp_path, by_sampler, on_the_last_rank
    endings = run_groups(groups, trains_until_the_data_fail, *arguments, on=on)
    assert sum("OSError: the data cannot be read" in ending for ending in endings) == groups
    assert complete(tmp_path) == [4]
    assert len(list(tmp_path.glob("step-4/*.distcp"))) == ranks


def in_group_0(group):
    return group == 0


def test_a_group_whose_data_fail_leaves_the_saving_to_those_that_train_on(tmp_path):
    on = Processes(may_fail=True)
    run_groups(2, trains_until_the_data_fail, tmp_path, by_sampler, in_group_0, on=on)
    assert saved(tmp_path) == [8]


def test_an_exception_of_the_script_itself_saves_nothing(tmp_path):
    with contextlib.suppress(FloatingPointError), es.Manager() as manager:
        model, optimizer = wrap(manager, make_net())
        es.Checkpointer(manager, tmp_path)
        for step in manager.steps(5):
            if step == 3:
                raise FloatingPointError("the training has diverged")
            make_step(model, optimizer, torch.randn(6, 4))
    assert saved(tmp_path) == []


def test_nothing_is_saved_before_the_script_has_finished_its_iteration(tmp_path, caplog):
    with contextlib.suppress(KeyboardInterrupt), es.Manager() as manager:
        net = make_net()
        optimizer = sgd(net)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        model, optimizer = wrap(manager, net, optimizer)
        es.Checkpointer(manager, tmp_path)
        for step in manager.steps(5):
            make_step(model, optimizer, torch.randn(6, 4))
            if step == 3:
                raise KeyboardInterrupt
            schedule.step()
    assert saved(tmp_path) == []
    assert "in its own code between two steps" in caplog.text


def test_an_emergency_save_leaves_the_folder_to_a_job_that_has_taken_it_over(tmp_path):
    with contextlib.suppress(KeyboardInterrupt), es.Manager() as manager:
        model, optimizer = wrap(manager, make_net())
        es.Checkpointer(manager, tmp_path)
        for step in manager.steps(5):
            if step == 3:
                for claim in tmp_path.glob(".owner-*"):
                    claim.rename(tmp_path / ".owner-20-abc-0")
                raise KeyboardInterrupt
            make_step(model, optimizer, torch.randn(6, 4))
    (subfolder,) = tmp_path.glob("job-*")
    assert (saved(tmp_path), saved(subfolder)) == ([], [3])
    assert [claim.name for claim in tmp_path.glob(".owner-*")] == [".owner-20-abc-0"]


# ---- who writes


def elections_in(folder, history="abc"):
    storage = Storage(folder, retry_s=0)
    storage.open()
    return Elections(storage, Ownership(storage, history, is_first_rank=True))


def test_of_many_groups_that_stall_together_the_first_that_lives_writes(tmp_path):
    positions = [3, *range(100, 164)]
    start = threading.Barrier(len(positions))

    def run(position):
        elections = elections_in(tmp_path)
        start.wait()
        return elections.run(7, position)

    with ThreadPoolExecutor(len(positions)) as threads:
        results = list(threads.map(run, positions))
    assert results == [Election.WON, *[Election.BUSY] * 64]


def test_another_group_writes_if_the_winner_has_failed_or_is_of_an_earlier_run(tmp_path):
    assert elections_in(tmp_path, history="def").run(7, 0) is Election.WON
    first, second = elections_in(tmp_path), elections_in(tmp_path)
    assert (first.run(7, 0), second.run(7, 1)) == (Election.WON, Election.BUSY)
    first.withdraw()
    assert second.run(7, 1) is Election.WON
