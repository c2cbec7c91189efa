"""In-memory checkpoints with Lightning's FSDPStrategy, which runs only on GPUs."""

from tests.gpu import EMULATED
from tests.integrations.memory.jobs import Jobs, serve

pytestmark = EMULATED


def test_a_kill_changes_nothing_under_fsdp_with_a_loss_scale(spawn, tmp_path):
    jobs = Jobs(spawn, tmp_path, serve(spawn, "lightning_script"))
    trainer = {"accelerator": "cuda", "strategy": "fsdp", "precision": "16-mixed", "max_epochs": 2}
    jobs.assert_kills_change_nothing([7], ranks=2, trainer=trainer)
