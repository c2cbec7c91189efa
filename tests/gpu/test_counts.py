"""A native loop's steady step on GPUs costs no more than docs/reference/benchmarks.md says."""

import json

import pytest

from tests.gpu import EMULATED
from tests.gpu.jobs import ROOT

pytestmark = EMULATED
DEADLINE_S = 900.0


@pytest.mark.parametrize(
    ("model", "layout", "exchanges", "nccl_calls"),
    [
        ("resnet", "one node", 3, 6),
        ("resnet", "several", 9, 11),
        ("llama", "one node", 3, 65),
        ("llama", "several", 9, 99),
    ],
)
def test_the_host_waits_once_and_makes_at_most_twice_ddps_calls(
    spawn, model, layout, exchanges, nccl_calls
):
    bench = spawn(
        [
            str(ROOT / "bench/replica_groups/gpu_counts"),
            "--json",
            "--models",
            model,
            "--layouts",
            layout,
        ]
    )
    assert bench.wait(DEADLINE_S) == 0, bench.output()
    (counts,) = json.loads(bench.stdout_path.read_text()).values()
    assert (counts["waits"], counts["exchanges"]) == (1, exchanges)
    assert counts["nccl_calls"] <= nccl_calls
