"""Checks that a converted script can load a state on rank 0 and broadcast it, on any device."""

from tests.support.kit.agents import script

SCRIPT = """
import datetime, json, os, signal, torch, torch.distributed as dist, everstep as es
import torch.distributed.checkpoint as dcp
from pathlib import Path
from torch.distributed.checkpoint import format_utils, state_dict

manager = es.init_process_group(min_replicas=2)
rank = dist.get_rank()
options = state_dict.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)

saved = {"weight": torch.full((1, 2), 3.0), "bias": torch.full((1,), 4.0)}
net = torch.nn.Linear(2, 1, device="meta")
state_dict.set_model_state_dict(net, dict(saved) if rank == 0 else {}, options=options)
device = net.bias.device

sgd = torch.optim.SGD(net.parameters(), momentum=0.9)
moments = state_dict.get_optimizer_state_dict(net, sgd)
moments["state"]["bias"] = {"momentum_buffer": torch.full((1,), 5.0)}
state_dict.set_optimizer_state_dict(net, sgd, moments if rank == 0 else {}, options=options)

if rank == 0:
    torch.save(saved, "saved.pt")
read = {"bias": torch.zeros(1, device=device)}
reader, planner = format_utils.BroadcastingTorchSaveReader(), format_utils.DynamicMetaLoadPlanner()
dcp.load(read, storage_reader=reader, planner=planner, checkpoint_id="saved.pt")

dist.distributed_c10d._set_pg_timeout(datetime.timedelta(minutes=5))
try:
    dcp.async_save(saved, checkpoint_id="async", process_group=dist.new_group(backend="gloo"))
except es.ConfigError as error:
    refusal = str(error)

values = [it.item() for it in (net.bias, sgd.state[net.bias]["momentum_buffer"], read["bias"])]
said = {"event": "loaded", "values": values, "device": device.type, "refusal": refusal}
print(json.dumps(said) + "\\n", end="", flush=True)

model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, sgd)
assert model.process_group is dist.group.WORLD
for step in manager.steps(4):
    if (rank, step) == (0, 2) and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.ones(2, device=device)).sum().backward()
    optimizer.step()
"""


def check_loads_from_rank_0(start, tmp_path, device):
    job = start("--no-standby", script(tmp_path, SCRIPT)).wait()
    loads = job.said("loaded")
    assert [(it["values"], it["device"]) for it in loads] == [([4, 5, 4], device)] * 3
    assert all("use es.Checkpointer" in it["refusal"] for it in loads)
