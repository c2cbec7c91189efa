"""Pickles a wrapped module and a step's result, which name modules of Everstep's by their paths.

python pickled_objects.py FILE
"""

import sys

import torch

import everstep as es

if __name__ == "__main__":
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, net)
        optimizer = es.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.1))
        optimizer.zero_grad()
        model(torch.randn(4, 2)).square().sum().backward()
        result = optimizer.step()
        with torch.no_grad():
            output = net.eval()(torch.ones(1, 2))
        # The wrapper of release 0.1 could not be pickled.
        wrapper = {} if es.__version__ == "0.1.0" else {"model": model}
        torch.save({"net": net, **wrapper, "result": result, "output": output}, sys.argv[1])
