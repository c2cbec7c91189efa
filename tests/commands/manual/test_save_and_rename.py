"""The manual's way to save a file works when every rank saves the same one."""

import re
import textwrap

import torch

from tests.replica_groups.converted_scripts.conftest import start  # noqa: F401
from tests.support.kit.agents import ROOT, script

PAGES = ("docs/guides/convert.md", "docs/reference/converted-scripts.md")
# The barrier forces the worst order, in which all ranks have written before the first one renames.
SCRIPT = """
import os
import torch, torch.distributed as dist
import everstep as es

es.init_process_group("gloo")
path, state = "last.pt", dict(weights=torch.arange(3))
{save}
dist.barrier()
os.replace({rename}
dist.destroy_process_group()
"""


def test_all_ranks_may_save_and_rename_at_once(start, tmp_path):  # noqa: F811
    text = "".join((ROOT / page).read_text() for page in PAGES)
    blocks = re.findall(r"(?ms)^ *```python\n(.*?)^ *```", text)
    (block,) = {textwrap.dedent(it) for it in blocks if "os.replace(" in it}
    save, rename = block.split("os.replace(")
    start("--max-restarts=0", script(tmp_path, SCRIPT.format(save=save, rename=rename))).wait()
    assert [it.name for it in tmp_path.glob("last.pt*")] == ["last.pt"]
    assert torch.load(tmp_path / "last.pt")["weights"].tolist() == [0, 1, 2]
