"""The loaders that people stream with, each through deaths, rejoins and groups that join: every sample counts once."""

import io
import tarfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import torch

import everstep as es
from everstep.core.batches.read_trial import PATIENCE_S
from tests.commands.manual.snippets import ROOT, fences
from tests.support.kit.counting import Counting
from tests.support.kit.groups import run_groups

pytestmark = pytest.mark.extra

SAMPLES, SHARDS = 120, 4


class OftenKept(es.ShardedLoader[Any]):
    STATE_EVERY = 3


def torchdata(_: Path) -> tuple[Any, Callable[[Any], Iterable[Any]]]:
    stateful = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    shards = [range(start, SAMPLES, SHARDS) for start in range(SHARDS)]
    return shards, lambda shard: stateful(shard, batch_size=2)


def huggingface(_: Path) -> tuple[Any, Callable[[Any], Iterable[Any]]]:
    datasets = pytest.importorskip("datasets")
    stateful = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    stream = datasets.Dataset.from_dict({"number": list(range(SAMPLES))}).to_iterable_dataset(
        num_shards=SHARDS
    )
    return range(SHARDS), lambda shard: stateful(
        stream.shard(SHARDS, shard), batch_size=2, collate_fn=numbers_of
    )


def numbers_of(rows: list[dict[str, int]]) -> torch.Tensor:
    return torch.tensor([row["number"] for row in rows])


def webdataset(folder: Path) -> tuple[Any, Callable[[Any], Iterable[Any]]]:
    """As the snippet in docs/reference/samplers.md says."""
    pytest.importorskip("webdataset")
    picture = io.BytesIO()
    pytest.importorskip("PIL.Image").new("RGB", (8, 8)).save(picture, "JPEG")
    names = []
    for shard in range(SHARDS):
        names.append(str(folder / f"{shard}.tar"))
        with tarfile.open(names[-1], "w") as tar:
            for number in range(shard, SAMPLES, SHARDS):
                for kind, content in {
                    "jpg": picture.getvalue(),
                    "cls": str(number).encode(),
                }.items():
                    member = tarfile.TarInfo(f"{number:04}.{kind}")
                    member.size = len(content)
                    tar.addfile(member, io.BytesIO(content))
    (snippet,) = [
        fence.text
        for fence in fences(ROOT / "docs/reference/samplers.md", "python")
        if "webdataset" in fence.text
    ]
    documented: dict[str, Any] = {}
    exec(snippet.partition("loader = ")[0].replace("batched(32,", "batched(2,"), documented)

    def open_shard(name: str) -> Iterable[torch.Tensor]:
        for pictures, numbers in documented["open_shard"](name):
            assert pictures.shape[1:] == (3, 8, 8)
            yield numbers

    return names, open_shard


@pytest.mark.parametrize("kind", [torchdata, huggingface, webdataset])
def test_every_sample_counts_once(kind: Callable[..., Any], tmp_path: Path) -> None:
    shards, open_shard = kind(tmp_path)
    deaths = {1: [4, 9], 2: [6]}

    def run(manager: es.Manager, group: int) -> list[float]:
        script = Counting(manager, SAMPLES, deaths.get(group))
        for batch in OftenKept(manager, shards, open_shard):
            script.step([batch])
        return script.counts

    assert all(counts == [1.0] * SAMPLES for counts in run_groups(3, run))
    assert len(deaths[1]) < 2, "it may have come back too late for its second"
    assert not deaths[2]


def test_a_tar_file_that_is_cut_short_costs_only_its_own_samples(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    names, open_shard = webdataset(tmp_path)
    cut = Path(names[1])
    cut.write_bytes(cut.read_bytes()[:20_000])
    with es.Manager() as manager:
        script = Counting(manager, SAMPLES)
        for batch in es.ShardedLoader(manager, names, open_shard):
            script.step([batch])
    assert script.counts == [float(number % SHARDS != 1) for number in range(SAMPLES)]
    assert f"of shard 1 ({cut}) and the rest of that shard" in caplog.text


def test_a_pipe_that_gives_nothing_for_a_while_costs_no_sample(tmp_path: Path) -> None:
    names, open_shard = webdataset(tmp_path)
    attempts: list[float] = []

    def open_pipe(url: str) -> Iterable[Any]:
        if url.endswith(names[1]):
            attempts.append(time.monotonic())
            # Corrupt data would have been skipped by then.
            if attempts[-1] < attempts[0] + 3 * PATIENCE_S:
                return open_shard("pipe:true")
        return open_shard(url)

    with es.Manager() as manager:
        script = Counting(manager, SAMPLES)
        for batch in es.ShardedLoader(manager, [f"pipe:cat {it}" for it in names], open_pipe):
            script.step([batch])
    assert script.counts == [1.0] * SAMPLES
