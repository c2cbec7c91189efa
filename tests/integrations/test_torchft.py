"""Scripts that were written for torchft, with another import."""

import ast
import importlib.util
import json
import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch

from everstep.compat import torchft
from everstep.errors import ConfigError
from everstep.replica_groups.manager import engine_of
from tests.integrations.real_torchft import torchfts_folder
from tests.support.kit.agents import ROOT, script, start_agent
from tests.support.processes import Spawner

DEADLINE_S = 60.0

BEGIN = """
import json, os, signal, sys
from datetime import timedelta
from pathlib import Path
import torch
from torch.utils.data import DataLoader, TensorDataset
from torchft import DistributedDataParallel, DistributedSampler, Manager, Optimizer, ProcessGroupGloo
from torchft.checkpointing.pg_transport import PGTransport
from torchft.local_sgd import DiLoCo

GROUP, GROUPS, DIES = int(os.environ["REPLICA_GROUP_ID"]), int(os.environ["NUM_REPLICA_GROUPS"]), Path(sys.argv[1])

def dataset(size):
    x = torch.randn(size, 4, generator=torch.Generator().manual_seed(size))
    return TensorDataset(x, x.sum(1, keepdim=True))

def main():
    torch.manual_seed(0)
    train = dataset(480)
    sampler = DistributedSampler(
        train, replica_rank=GROUP, num_replica_groups=GROUPS, group_rank=0, num_replicas=1, shuffle=True
    )
    loader = DataLoader(train, batch_size=4, sampler=sampler)
    pg = ProcessGroupGloo(timeout=timedelta(seconds=5))

    def load_state_dict(state):
        m.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optim"])

    manager = Manager(
        pg=pg,
        min_replica_size=2,
        load_state_dict=load_state_dict,
        state_dict=lambda: {"model": m.state_dict(), "optim": optimizer.state_dict()},
        replica_id=f"train_{GROUP}",
        timeout=timedelta(seconds=30),
        checkpoint_transport=PGTransport(pg, timeout=timedelta(seconds=10), device="cpu"),
    )
    m = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 1))

    def learn(steps):
        while True:
            for inputs, targets in loader:
                optimizer.zero_grad()
                torch.nn.functional.mse_loss(m(inputs), targets).backward()
                optimizer.step()
                if manager.current_step() == steps // 3 and GROUP == 1 and DIES.exists():
                    DIES.unlink()
                    os.kill(os.getpid(), signal.SIGKILL)
                if manager.current_step() >= steps:
                    return

    def end():
        x, y = dataset(64).tensors
        loss = torch.nn.functional.mse_loss(m(x), y).item()
        last_layer = [*m.parameters()][-2].tolist()  # DiLoCo has just averaged this part
        print("ended", json.dumps([loss, manager.current_step(), last_layer]), flush=True)
        exit()
"""
LOOPS = {
    "ddp": """
    m = DistributedDataParallel(manager, m)
    optimizer = Optimizer(manager, torch.optim.AdamW(m.parameters(), lr=0.01))
    learn(90)
    end()
""",
    "diloco": """
    optimizer = torch.optim.AdamW(m.parameters(), lr=0.01)
    outer = torch.optim.SGD(m.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    with DiLoCo(manager, [m[0], m[2]], optimizer, outer, sync_every=10):  # the parts are not called by a whole
        learn(18)
    end()
""",
}


@pytest.mark.parametrize(
    "loop",
    [pytest.param("ddp", marks=pytest.mark.soak), pytest.param("diloco", marks=pytest.mark.extra)],
)
@pytest.mark.parametrize(
    "options", ["--replica-groups auto --nproc-per-node 2", "--replica-groups 2 --max-restarts 1"]
)
def test_a_script_for_torchft_reaches_the_same_loss_through_a_kill_with_another_import(
    spawn: Spawner, tmp_path: Path, loop: str, options: str
) -> None:
    program = script(
        tmp_path,
        BEGIN.replace("from torchft", "from everstep.compat.torchft") + LOOPS[loop] + "main()",
    )
    dies = tmp_path / "dies"

    def run() -> tuple[float, int]:
        agent = start_agent(spawn, tmp_path, *options.split(), program, str(dies))
        ends = [
            json.loads(agent.expect_line("ended", DEADLINE_S).partition("ended ")[2])
            for _ in range(2)
        ]
        assert agent.wait(DEADLINE_S) == 0, agent.output()
        assert ends[0][1:] == ends[1][1:]
        return ends[0][0], ends[0][1]

    undisturbed = run()
    dies.touch()
    disturbed = run()
    assert not dies.exists()
    assert disturbed[1] == undisturbed[1]
    assert disturbed[0] < 1.2 * undisturbed[0]


def make(**options: Any) -> torchft.Manager:
    return torchft.Manager(torchft.ProcessGroupGloo(), None, None, 1, **options)


def test_a_loop_on_torchfts_quorum_calls_trains_alone() -> None:
    manager = make(timeout=timedelta(seconds=1))
    weight = torch.zeros(2)
    for number in range(1, 4):
        manager.start_quorum()
        gradient = torch.full((2,), float(number))
        manager.allreduce(gradient).wait()
        if manager.should_commit():
            weight += gradient
    manager.shutdown()
    assert (weight.tolist(), manager.current_step()) == ([6.0, 6.0], 3)


@pytest.mark.parametrize("kind", ["local_sgd", "diloco"])
def test_groups_that_average_rarely_do_so_in_a_with_block(kind: str) -> None:
    manager = make()
    net = torch.nn.Linear(2, 1)
    sgd = torch.optim.SGD(net.parameters(), lr=0.1)
    if kind == "local_sgd":
        rarely: Any = torchft.local_sgd.LocalSGD(manager, net, sgd, sync_every=3)
    else:
        outer = torch.optim.SGD(net.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        rarely = torchft.local_sgd.DiLoCo(
            manager, [net], sgd, outer, sync_every=3, should_quantize=True
        )
    with rarely:
        for _ in range(7):
            sgd.zero_grad()
            net(torch.ones(1, 2)).sum().backward()
            sgd.step()
    manager.shutdown()
    assert manager.current_step() == 2


def test_what_would_change_the_training_is_refused() -> None:
    with pytest.raises(ConfigError, match="trains with all groups"):
        make(world_size_mode=torchft.WorldSizeMode.FIXED_WITH_SPARES)
    with pytest.raises(ConfigError, match="does not support max_retries"):
        make(max_retries=3)
    manager = make()
    with pytest.raises(ConfigError, match="remove should_quantize"):
        manager.allreduce(torch.zeros(1), should_quantize=True)
    manager.shutdown()


def test_outer_optimizers_are_refused_if_their_parameter_groups_have_different_rates() -> None:
    manager = make()
    net = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
    sgd = torch.optim.SGD(net.parameters(), lr=0.1)
    outer = [torch.optim.SGD([{"params": part.parameters(), "lr": 0.7}]) for part in net]
    try:
        outer[1].param_groups[0]["lr"] = 0.3
        with pytest.raises(ConfigError, match="the same settings for all parameters"):
            torchft.DiLoCo(manager, [*net], sgd, outer, sync_every=2)
        outer[1].param_groups[0]["lr"] = 0.7
        torchft.DiLoCo(manager, [*net], sgd, outer, sync_every=2)
    finally:
        manager.shutdown()


def test_an_unsupported_class_fails_when_it_is_called_and_not_when_it_is_imported() -> None:
    from everstep.compat.torchft.process_group import ProcessGroupXCCL  # type: ignore[import-not-found]

    assert not isinstance(torchft.ProcessGroupGloo(), ProcessGroupXCCL | None)
    for unsupported in ProcessGroupXCCL, type("Subclass", (ProcessGroupXCCL,), {}):
        with pytest.raises(ConfigError, match=r"torchft's ProcessGroupXCCL: .* help from-torchft"):
            unsupported(timeout=timedelta(seconds=30))


def test_a_name_that_torchft_lacks_too_cannot_be_imported() -> None:
    with pytest.raises(
        ImportError, match="does not provide torchft's Manger: `everstep help from-torchft`"
    ):
        from everstep.compat.torchft import Manger  # noqa: F401


def test_the_sampler_takes_the_forks_name_for_the_groups_number() -> None:
    def share(**number: Any) -> list[int]:
        dataset = torch.utils.data.TensorDataset(torch.zeros(6))
        options = number | {"group_rank": 0, "num_replicas": 1, "shuffle": False}
        return list(torchft.DistributedSampler(dataset, num_replica_groups=2, **options))

    assert share(replica_group_id=1) == share(replica_rank=1) == [1, 3, 5]
    assert share(replica_group_id=0) == [0, 2, 4]
    with pytest.raises(ConfigError, match="pass one of them"):
        share(replica_rank=0, replica_group_id=1)
    with pytest.raises(ConfigError, match="pass replica_rank"):
        share()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, (False, 7)),
        ({"proactive_recovery": True, "connect_timeout": timedelta(seconds=60)}, (True, 60)),
    ],
)
def test_torchfts_variables_apply_unless_an_argument_is_given(arguments, expected, monkeypatch):
    monkeypatch.setenv("TORCHFT_PROACTIVE_RECOVERY", "0")
    monkeypatch.setenv("TORCHFT_CONNECT_TIMEOUT_SEC", "7")
    manager = make(**arguments)
    settings = engine_of(manager).settings()
    manager.shutdown()
    assert (settings.proactive_recovery, settings.connect_timeout_s) == expected


def test_one_line_names_the_settings_that_are_not_needed(monkeypatch, caplog) -> None:
    monkeypatch.setenv("TORCHFT_TIMEOUT_SEC", "5")
    make(use_async_quorum=False, max_retries=None).shutdown()
    (line,) = [message for message in caplog.messages if "does not need" in message]
    assert line.endswith("use_async_quorum, max_retries, TORCHFT_TIMEOUT_SEC")


@pytest.mark.extra
def test_the_page_knows_every_public_name_of_torchft_and_every_argument_of_those_that_are_here() -> (
    None
):
    """By its source: it may not import beside the packages of others."""
    folder = torchfts_folder()
    page = set(re.findall(r"\w+", (ROOT / "docs/reference/torchft-names.md").read_text()))
    missing = []
    for file in folder.rglob("[!_]*.py"):
        if re.search("_test|_bench|/examples/", str(file)):
            continue
        for node in ast.parse(file.read_text()).body:
            if isinstance(node, ast.ClassDef | ast.FunctionDef) and node.name[0] != "_":
                path = ".".join(file.relative_to(folder).with_suffix("").parts)
                try:
                    getattr(importlib.import_module(f"{torchft.__name__}.{path}"), node.name)
                except ImportError:
                    missing.append(f"{path}.{node.name} cannot be imported")
                names = {node.name}
                for method in node.body if node.name in vars(torchft) else ():
                    if isinstance(method, ast.FunctionDef) and method.name == "__init__":
                        names |= {it.arg for it in method.args.args[1:]}
                missing += [f"{file.stem}.{node.name}: {name}" for name in sorted(names - page)]
    assert not missing
