"""The adapters share their packages with those for replica groups, but none of their code."""

import pytest

DEADLINE_S = 180.0


@pytest.mark.cold
@pytest.mark.extra
def test_importing_the_adapters_imports_nothing_for_replica_groups(spawn):
    lines = [
        "import sys",
        "from everstep.integrations.huggingface import checkpoint_in_memory",
        "from everstep.integrations.lightning import MemoryCheckpointCallback",
        "from everstep.integrations.torchtitan import checkpoint_in_memory",
        "found = [it for it in sys.modules if it.startswith('everstep.replica_groups')]",
        "assert not found, found",
    ]
    process = spawn(["-c", "\n".join(lines)])
    assert process.wait(DEADLINE_S) == 0, process.output()
