"""The reason of a failure reaches people, also where something else goes wrong on its way."""

import json
import traceback
from pathlib import Path

import pytest

from everstep.errors import ConfigError, LighthouseRefused
from everstep.launcher.workers.report import Failure, read_error
from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.link.parties import Party
from tests.support.processes import Spawner

# The system gives this script no more threads from its first, second, ... on, until it has enough.
OUT_OF_THREADS = """
import sys, threading, torch, everstep as es

start_thread, left = threading._start_new_thread, 0

def within_the_limit(*arguments):
    global left
    left -= 1
    if left < 0:
        raise RuntimeError("can't start new thread")
    return start_thread(*arguments)

threading._start_new_thread = within_the_limit
for limit in range(20):
    left = limit
    place = {"job_id": f"job{limit}", "replica_group_id": "0", "replica_groups": 1}
    try:
        with es.Manager(lighthouse=sys.argv[1], **place) as manager:
            net = torch.nn.Linear(2, 1)
            model = es.DistributedDataParallel(manager, net)
            optimizer = es.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.1))
            optimizer.zero_grad()
            model(torch.ones(1, 2)).sum().backward()
            optimizer.step()
    except Exception as error:
        print(f"with {limit}: {error}", flush=True)
    else:
        break
"""


@pytest.mark.soak
def test_a_process_without_threads_left_says_that(spawn: Spawner) -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        process = spawn(["-c", OUT_OF_THREADS, lighthouse.address])
        assert process.wait(120.0) == 0, process.output()
    errors = [line for line in process.output().splitlines() if line.startswith("with ")]
    assert 3 <= len(errors) < 20
    assert [line for line in errors if "can't start new thread" not in line] == []


def test_a_lighthouse_that_forbids_the_name_it_is_called_by_is_not_called_absent() -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        # This is 127.0.0.1 to the resolver, and a name to the lighthouse.
        with Party(lighthouse.url.replace("127.0.0.1", "0x7f.0.0.1")) as party:
            error = party.events.expect("failed").value
    assert isinstance(error, LighthouseRefused)
    assert "HTTP 403" in str(error)
    assert "without a job token" in str(error)
    assert "no lighthouse" not in str(error)
    assert "not a lighthouse" not in str(error)


def failure_of(text: str, tmp_path: Path) -> Failure:
    """Return what an agent makes of a worker that has raised a ConfigError with this text."""
    with pytest.raises(ConfigError) as raised:
        raise ConfigError(text)
    extra = {"py_callstack": "".join(traceback.format_exception(raised.value))}
    content = {"message": {"message": f"ConfigError: {text}", "extraInfo": extra}}
    (tmp_path / "error.json").write_text(json.dumps(content))
    found = read_error(str(tmp_path / "error.json"))
    return Failure(group="0", rank=0, local_rank=0, pid=1, at=0.0, raised=found)


def test_an_exception_that_quotes_a_traceback_keeps_its_own_name_and_words(tmp_path: Path) -> None:
    text = (
        "checkpoints/step-30 cannot be read: CheckpointException ranks:dict_keys([0])\n"
        "Traceback (most recent call last): (RANK 0)\n"
        '  File "/site-packages/torch/serialization.py", line 1, in load\n'
        "    magic_number = load(f)\n"
        "EOFError: Ran out of input\n"
    )
    failure = failure_of(text, tmp_path)
    assert failure.cause.startswith("ConfigError: checkpoints/step-30 cannot be read")
    assert "EOFError: Ran out of input" in failure.cause
    assert "magic_number" not in failure.cause
