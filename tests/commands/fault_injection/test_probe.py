"""The probe wraps Everstep's insides, so it has to follow their changes."""

import json

SCRIPT = """
import sys
from everstep.commands.fault_injection import probe

probe.install(sys.argv[1], keeps_weights=False)

import torch
import everstep as es

with es.Manager() as manager:
    net = torch.nn.Linear(1, 1)
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.1))
    sampler = es.DistributedSampler(manager, range(8), batch_size=2)
    es.Checkpointer(manager, f"{sys.argv[1]}/checkpoints", every_steps=1)
    for step in manager.steps(3):
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
"""


def test_it_records_each_step_once(spawn, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "steps").mkdir()
    job = spawn(["-c", SCRIPT, str(tmp_path)])
    assert job.wait() == 0, job.output()
    (file,) = (tmp_path / "steps").iterdir()
    records = map(json.loads, file.read_text().splitlines())
    assert [it.get("number") for it in records] == [1, 2, 3]
