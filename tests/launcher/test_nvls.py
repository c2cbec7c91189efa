"""NVLink SHARP is off where replica groups share a node, unless the user has configured it."""

import pytest

from everstep.settings.nccl_variables import nvls_default
from tests.support.kit.agents import script, start_agent

PRINTS = "import os; os.write(1, f\"nvls={os.environ.get('NCCL_NVLS_ENABLE')}\\n\".encode())"


@pytest.mark.parametrize(
    ("options", "value"),
    [(["--replica-groups=auto"], "0"), (["--replica-groups", "1"], None), ([], None)],
    ids=["two groups", "one group", "no groups"],
)
def test_only_groups_that_share_a_node_run_without_nvls(spawn, tmp_path, options, value):
    arguments = [*options, "--no-standby", "--nproc-per-node", "2", script(tmp_path, PRINTS)]
    agent = start_agent(spawn, tmp_path, *arguments, as_typed=True)
    assert agent.wait(60) == 0, agent.output()
    assert agent.stdout_path.read_text().count(f"nvls={value}") == 2


@pytest.mark.parametrize(("name", "value"), [("NCCL_NVLS_ENABLE", "2"), ("NCCL_ALGO", "NVLSTree")])
def test_the_users_variable_or_file_wins(tmp_path, name, value):
    file = tmp_path / "nccl.conf"
    environment = {"NCCL_CONF_FILE": str(file)}
    file.write_text(f"#{name}={value}\n")
    assert nvls_default(environment) == {"NCCL_NVLS_ENABLE": "0"}
    assert nvls_default(environment | {name: value}) == {}
    file.write_text(f"{name}={value}\n")
    assert nvls_default(environment) == {}
