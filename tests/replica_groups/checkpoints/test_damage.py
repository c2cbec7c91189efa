"""A checkpoint proves itself. A damaged one is named and left, and the one before is taken."""

import contextlib
import json
import os
import shutil
import threading

import msgspec
import pytest
import torch
import torch.distributed.checkpoint as dcp

import everstep as es
from everstep.replica_groups.checkpoints import files, tree
from tests.replica_groups.checkpoints.training import (
    Drifting,
    Training,
    contents,
    flip,
    flip_in,
    make_net,
    same,
    saved,
    wait_for_saves,
)
from tests.support.kit.groups import DEADLINE_S, run_groups
from tests.support.kit.loop import make_step, wrap
from tests.support.variants import with_quick
from tests.support.waiting import wait_until

DATA = "__0_0.distcp"

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


@pytest.fixture(scope="module")
def _two_checkpoints(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved")
    return folder, {step: Training(folder).run(step) for step in (1, 2)}


@pytest.fixture
def nets(_two_checkpoints, tmp_path):
    """Put the checkpoints of steps 1 and 2 into `tmp_path`, and return their models by step."""
    folder, nets = _two_checkpoints
    shutil.copytree(folder, tmp_path, dirs_exist_ok=True)
    return nets


def proof_in(checkpoint):
    (name,) = files.proofs_among(os.listdir(checkpoint))
    return checkpoint / name


def cut_in_half(file):
    os.truncate(file, file.stat().st_size // 2)


DAMAGES = {
    "a weight": lambda at: flip_in(at, "model.0.weight"),
    "the optimizer": lambda at: flip_in(at, "optimizer.optimizer.state.0.exp_avg"),
    "the tree": lambda at: flip_in(at, "everstep.tree"),
    "a value for other tools": lambda at: flip_in(at, "optimizer.kind"),
    "the metadata": lambda at: flip(at / ".metadata", 500),
    "half the data": lambda at: cut_in_half(at / DATA),
    "half the metadata": lambda at: cut_in_half(at / ".metadata"),
    "half the proof": lambda at: cut_in_half(proof_in(at)),
    "empty data": lambda at: os.truncate(at / DATA, 0),
    "no data": lambda at: (at / DATA).unlink(),
    "no metadata": lambda at: (at / ".metadata").unlink(),
    "the data of another step": lambda at: shutil.copy(at.parent / "step-1" / DATA, at),
}


@pytest.mark.parametrize(
    "damage",
    with_quick(
        DAMAGES,
        "a weight",
        "the tree",
        "the metadata",
        "half the data",
        "no metadata",
        "the data of another step",
    ),
)
def test_a_damaged_checkpoint_is_named_and_left_and_the_one_before_is_taken(
    tmp_path, nets, caplog, damage
):
    DAMAGES[damage](tmp_path / "step-2")
    before = contents(tmp_path / "step-2")
    training = Training(tmp_path)
    assert same(training.run(1), nets[1])
    assert training.began_at == 1
    assert f"{tmp_path}/step-2 is damaged" in caplog.text
    assert before.items() <= contents(tmp_path / "step-2").items()


@pytest.mark.soak
def test_no_changed_byte_of_any_file_gives_other_weights(tmp_path):
    nets = {step: Drifting(tmp_path).run(step) for step in (1, 2)}
    for file in list((tmp_path / "step-2").iterdir()):
        for at in range(0, file.stat().st_size, file.stat().st_size // 100 or 1):
            flip(file, at)
            training = Drifting(tmp_path)
            assert same(training.run(0), nets[training.began_at])
            flip(file, at)


def test_the_job_passes_a_damaged_step_again_and_never_deletes_what_was_damaged(tmp_path, nets):
    flip_in(tmp_path / "step-2", "model.0.weight")
    damaged = (tmp_path / "step-2" / DATA).read_bytes()
    again = Training(tmp_path, keep=1).run(2)
    assert same(Training(tmp_path).run(0), again)
    Training(tmp_path, every_steps=1, keep=1).run(4, after_step=wait_for_saves)
    assert saved(tmp_path) == [2, 4]
    assert (tmp_path / "step-2" / DATA).read_bytes() == damaged


def test_a_checkpoint_that_was_repaired_counts_again(tmp_path, nets):
    for step in (1, 2):
        flip_in(tmp_path / "step-2", "model.0.weight")
        assert same(Training(tmp_path).run(0), nets[step])
    assert not (tmp_path / "step-2" / "damaged.txt").exists()


def test_the_job_does_not_begin_anew_when_all_checkpoints_are_damaged(tmp_path, nets):
    for step in (1, 2):
        (tmp_path / f"step-{step}" / ".metadata").unlink()
    with pytest.raises(es.ConfigError, match=r"step-2 is damaged: .*no older checkpoint is intact"):
        Training(tmp_path).run(3)
    assert saved(tmp_path) == [1, 2]


def test_a_byte_that_changes_on_its_way_once_is_no_damage(tmp_path, nets, faulty, caplog):
    seen = set()

    def garble(path, data):
        is_first = (path, len(data)) not in seen
        seen.add((path, len(data)))
        return data[:-1] + b"?" if is_first else data

    faulty.on_the_way = garble
    assert same(Training(faulty.url(tmp_path)).run(0), nets[2])
    assert "damaged" not in caplog.text


@pytest.mark.parametrize(
    "init_sync", [True, pytest.param(False, marks=pytest.mark.soak(release=True))]
)
def test_all_groups_begin_at_the_step_before_a_damaged_one(tmp_path, nets, init_sync):
    flip_in(tmp_path / "step-2", "model.0.weight")

    def script(manager, group):
        net = make_net()
        adam = torch.optim.AdamW(net.parameters())
        scheduler = torch.optim.lr_scheduler.MultiStepLR(adam, [3, 6])
        model, optimizer = wrap(manager, net, adam, schedulers=[scheduler])
        es.Checkpointer(manager, tmp_path)
        manager.register_state_dict_fn("rng", lambda _: None, dict)
        for step in manager.steps(2):
            began = step, same(net, nets[1])
            make_step(model, optimizer, torch.randn(6, 4))
        return *began, manager.current_step()

    assert run_groups(3, script, init_sync=init_sync) == [(1, True, 2)] * 3


def test_a_group_that_leaves_while_the_damage_is_found_changes_nothing(tmp_path, faulty):
    """The failure round that it causes is decided at the step that the lighthouse was told."""
    nets = {step: Drifting(tmp_path).run(step) for step in (1, 2)}
    flip_in(tmp_path / "step-2", "model.weight")
    managers = {}

    def send_other_away(call, path):
        if call == "read" and path.endswith(DATA) and len(managers) == 2:
            reader = managers.pop(threading.get_ident())
            managers.popitem()[1].drain()
            wait_until(lambda: reader.num_participants() == 1, DEADLINE_S)

    def script(manager, group):
        managers[threading.get_ident()] = manager
        net = torch.nn.Linear(4, 1)
        manager.register("model", net)
        es.Checkpointer(manager, faulty.url(tmp_path))
        with contextlib.suppress(es.GroupDrained):
            for _ in manager.steps(2):
                return manager.should_commit(), manager.current_step(), same(net, nets[1])
        return None

    faulty.before = send_other_away
    assert set(run_groups(2, script, drain_grace_s=0.1)) == {None, (True, 2, True)}


# ---- other versions


def save_again_without_digests(checkpoint, **changes):
    """Have torch write the same values, as the Checkpointer of release 0.2 did."""
    values = dcp.FileSystemReader(checkpoint).read_metadata().state_dict_metadata
    state = {
        name: torch.empty(value.size, dtype=value.properties.dtype) if hasattr(value, "size") else 0
        for name, value in values.items()
    }
    dcp.load(state, checkpoint_id=checkpoint)
    manifest = msgspec.msgpack.decode(state["everstep.tree"])
    state["everstep.tree"] = msgspec.msgpack.encode(manifest | changes)
    shutil.rmtree(checkpoint)
    dcp.save(state, checkpoint_id=checkpoint)


def test_checkpoints_without_digests_open_and_are_replaced_in_time(tmp_path, nets, caplog):
    for step in (1, 2):
        save_again_without_digests(tmp_path / f"step-{step}")
    assert same(Training(tmp_path).run(0), nets[2])
    assert "it has no checksums to verify" in caplog.text
    for steps in (3, 4):
        Training(tmp_path, keep=2).run(steps)
    assert saved(tmp_path) == [3, 4]


def test_one_without_digests_that_is_cut_short_is_skipped(tmp_path, nets):
    save_again_without_digests(tmp_path / "step-2")
    cut_in_half(tmp_path / "step-2" / DATA)
    assert same(Training(tmp_path).run(0), nets[1])


def with_newer_tree(checkpoint):
    save_again_without_digests(checkpoint, version=tree.VERSION + 1, tensors="another layout")


def with_newer_proof(checkpoint):
    proof_in(checkpoint).write_text(json.dumps({"version": files.VERSION + 1}))


@pytest.mark.parametrize("make_newer", [with_newer_tree, with_newer_proof])
def test_what_a_newer_version_wrote_is_refused_for_that_reason_and_stays_as_it_is(
    tmp_path, nets, make_newer
):
    make_newer(tmp_path / "step-2")
    before = contents(tmp_path)
    with pytest.raises(es.ConfigError, match=r"step-2\S* was written by a newer version"):
        Training(tmp_path).run(3)
    assert contents(tmp_path) == before


@pytest.mark.parametrize("make_newer", [with_newer_tree, with_newer_proof])
def test_what_a_newer_version_wrote_is_never_deleted(tmp_path, nets, make_newer):
    save_again_without_digests(tmp_path / "step-2")
    make_newer(tmp_path / "step-1")
    Training(tmp_path, keep=1).run(3)
    assert saved(tmp_path) == [1, 3]
