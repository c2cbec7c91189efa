"""Reading a checkpoint runs none of the code that its pickles name."""

import copyreg
import operator
import os
import pickle

import pytest
import torch
from torch.distributed.checkpoint import FileSystemReader, metadata
from torch.distributed.checkpoint.metadata import _MEM_FORMAT_ENCODING, MetadataIndex

import everstep as es
from tests.replica_groups.checkpoints.training import Drifting, same, saved, wait_for_saves


class MakesFolder:
    """Unpickling this makes a folder."""

    def __init__(self, folder):
        self._folder = str(folder)

    def __reduce__(self):
        return os.mkdir, (self._folder,)


def write_index_without_digests(checkpoint, metadata):
    (checkpoint / ".metadata").write_bytes(pickle.dumps(metadata))
    for proof in checkpoint.glob("everstep-*.json"):
        proof.unlink()


def put_into_index(checkpoint, value):
    metadata = FileSystemReader(checkpoint).read_metadata()
    metadata.planner_data = value
    write_index_without_digests(checkpoint, metadata)


def put_into_part(checkpoint, name, offsets, value):
    metadata = FileSystemReader(checkpoint).read_metadata()
    torch.save(value, checkpoint / "__1_0.distcp")
    place = metadata.storage_data[MetadataIndex(name, offsets)]
    place.relative_path, place.offset = "__1_0.distcp", 0
    place.length = (checkpoint / "__1_0.distcp").stat().st_size
    write_index_without_digests(checkpoint, metadata)


PLACES = {
    "index": put_into_index,
    "tree": lambda at, value: put_into_part(at, "everstep.tree", None, value),
    "tensor": lambda at, value: put_into_part(at, "model.weight", (0, 0), value),
}


@pytest.mark.parametrize("place", PLACES)
def test_a_checkpoint_that_names_a_function_counts_as_damaged(tmp_path, caplog, place):
    nets = {step: Drifting(tmp_path).run(step) for step in (1, 2)}
    PLACES[place](tmp_path / "step-2", MakesFolder(tmp_path / "made"))
    net = Drifting(tmp_path).run(0)
    assert not (tmp_path / "made").exists()
    assert same(net, nets[1])
    assert "step-2 is damaged" in caplog.text


def test_pruning_calls_no_function_that_an_old_index_names(tmp_path):
    for step in (1, 2):
        Drifting(tmp_path).run(step)
    put_into_index(tmp_path / "step-1", MakesFolder(tmp_path / "made"))
    Drifting(tmp_path, keep=1).run(3)
    assert not (tmp_path / "made").exists()
    assert saved(tmp_path) == [1, 3]


@pytest.mark.parametrize("named", [torch.load, torch.Tensor, FileSystemReader])
def test_the_rest_of_torch_is_not_admitted_in_an_index(tmp_path, named):
    Drifting(tmp_path).run(1)
    put_into_index(tmp_path / "step-1", named)
    with pytest.raises(es.ConfigError, match=rf"{named.__name__} is not allowed in"):
        Drifting(tmp_path).run(0)


def pickle_enums(monkeypatch, reduce):
    """torch's index holds a member of an enum, which Python pickles in several ways."""
    monkeypatch.setitem(copyreg.dispatch_table, metadata._MEM_FORMAT_ENCODING, reduce)


def test_a_job_resumes_on_a_python_that_pickles_an_enum_by_name(tmp_path, monkeypatch):
    # Early releases of Python 3.11 do that, such as Debian 12's.
    pickle_enums(monkeypatch, lambda member: (getattr, (type(member), member.name)))
    net = Drifting(tmp_path).run(2)
    assert b"getattr" in (tmp_path / "step-2/.metadata").read_bytes()
    assert same(Drifting(tmp_path).run(0), net)


class Attribute:
    def __init__(self, *owner_and_name):
        self._arguments = owner_and_name

    def __reduce__(self):
        return getattr, self._arguments


@pytest.mark.parametrize(
    "attribute",
    [Attribute(MetadataIndex, "__init__"), Attribute(_MEM_FORMAT_ENCODING, "__class__")],
    ids=["of another class", "no member"],
)
def test_an_index_can_look_up_nothing_but_the_member_of_an_enum(tmp_path, attribute):
    Drifting(tmp_path).run(1)
    put_into_index(tmp_path / "step-1", attribute)
    with pytest.raises(es.ConfigError, match="is not allowed in"):
        Drifting(tmp_path).run(0)


def test_a_checkpoint_that_cannot_be_read_back_is_reported_at_once_and_displaces_none(
    tmp_path, monkeypatch, caplog
):
    Drifting(tmp_path).run(1)
    pickle_enums(monkeypatch, lambda member: (operator.getitem, (type(member), member.name)))

    def after_step(step):
        wait_for_saves()
        if step == 4:
            assert "step-2 is intact, but this process cannot read" in caplog.text
            assert saved(tmp_path)[:2] == [1, 2]
            monkeypatch.undo()

    net = Drifting(tmp_path, every_steps=1, keep=1).run(4, after_step=after_step)
    assert same(Drifting(tmp_path).run(0), net)
