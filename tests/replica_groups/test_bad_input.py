"""What a script gets wrong is said at once, with what to write instead."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import everstep
from tests.support.processes import Spawner

es: Any = everstep  # what a script says is not checked by types
net = torch.nn.Linear(2, 1)
sgd = torch.optim.SGD(net.parameters(), lr=0.1)


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (
            lambda m: es.DistributedDataParallel(net, m),
            r"got a Linear: write es\.DistributedDataParallel\(manager",
        ),
        (lambda m: es.Optimizer(sgd, m), r"got a SGD: write es\.Optimizer\(manager"),
        (
            lambda m: es.DistributedSampler([1], m, batch_size=1),
            r"got a list: write es\.DistributedSampler\(manager",
        ),
        (
            lambda m: es.DistributedSampler(m, [1], batch_size=1, shuffle="no"),
            "shuffle='no' must be True or False",
        ),
        (lambda m: es.Optimizer(m, sgd, skip_nonfinite="no"), "skip_nonfinite='no'"),
        (lambda _: es.Manager(proactive_recovery="no"), "proactive_recovery='no'"),
        (lambda _: es.Manager(init_sync=0), "init_sync=0"),
        (lambda m: m.allreduce(torch.ones(2, dtype=torch.int64)), "use op='sum'"),
        (lambda m: m.allreduce(torch.ones(2), "mean"), "op='mean' is not a supported reduction"),
        (lambda m: es.ShardedLoader(m, "data-{000..099}.tar", list), "a string.*give a list"),
        (lambda m: es.ShardedLoader(m, Path("data"), list), "Path: give a list"),
        (lambda m: es.ShardedLoader(m, {"a.tar"}, list), "set: give a list"),
    ],
)
def test_a_wrong_argument_is_named(call: Callable[[Any], object], named: str) -> None:
    with pytest.raises(es.ConfigError, match=named):
        call(es.Manager())


@pytest.mark.parametrize(
    "arguments",
    [
        ["lighthouse", "--state-dir="],
        ["run", "--lighthouse=", "train.py"],
        ["status", "--token-file="],
    ],
)
def test_an_empty_option_is_no_value(spawn: Spawner, arguments: list[str]) -> None:
    started = spawn(["-m", "everstep.cli", *arguments])
    assert started.wait() == 90
    assert "is empty" in started.output()


def test_text_that_was_probably_meant_otherwise_is_warned_of(caplog, tmp_path) -> None:
    es.ShardedLoader(es.Manager(), "abc", list)
    es.DistributedSampler(es.Manager(), "data/train.txt", batch_size=1)
    es.Checkpointer(es.Manager(), tmp_path / "$SCRATCH")
    for warning in ("character is a shard", "character is a sample", "$SCRATCH was not expanded"):
        assert warning in caplog.text


def test_one_name_in_place_of_a_list_is_one_name() -> None:
    assert es.LighthouseSettings(jobs="night").jobs == ("night",)
