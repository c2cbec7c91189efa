"""A resize puts each shard on its GPU, and gives each rank its own generator (emulated)."""

import pytest

from tests.gpu import EMULATED
from tests.integrations.memory.jobs import Jobs as TrainerJobs
from tests.integrations.memory.jobs import serve
from tests.integrations.memory.resizing_jobs import assert_each_sample_once, assert_undisturbed, run
from tests.memory.resizing.jobs import DECLARED, Jobs

pytestmark = EMULATED


def test_fsdp2_moves_to_one_gpu_and_back(spawn, tmp_path):
    jobs = Jobs(spawn, tmp_path, kind="fsdp2", meters_from=0, per_rank=DECLARED)
    jobs.run(2, stop=4).run(1, stop=7).run(2).assert_undisturbed()


def test_zero3_moves_to_one_gpu_and_back(spawn, tmp_path):
    pytest.importorskip("deepspeed")
    jobs = TrainerJobs(spawn, tmp_path, serve(spawn, "resizing_script", DS_ACCELERATOR="cuda"))
    run(jobs, {"ranks": 2, "stop": 2}, {"ranks": 1, "stop": 7}, {"ranks": 2}, loop="engine", zero=3)
    assert_each_sample_once(jobs)
    assert_undisturbed(jobs, loop="engine", zero=3)
