"""A joiner gets the job's values of what its script creates later, or is told that it cannot."""

import torch

from everstep.replica_groups.engine.state.late_entries import LateEntries


class Target(torch.nn.Linear):
    updates = 0

    def get_extra_state(self):
        return {"updates": self.updates}

    def set_extra_state(self, state):
        self.updates = state["updates"]


def test_extra_state_is_loaded_and_an_entry_of_another_shape_is_named(caplog):
    job = torch.nn.ModuleDict({"target": Target(2, 2)})
    job.target.updates = 7
    job.register_buffer("queue", torch.ones(5))
    joiner = torch.nn.ModuleDict()
    entries = LateEntries(joiner)
    entries.expect(job.state_dict())

    joiner["target"] = Target(2, 2)
    joiner.register_buffer("queue", torch.zeros(1))
    entries.fill_in()

    assert torch.equal(joiner.target.weight, job.target.weight)
    assert joiner.target.updates == 7
    assert (
        "queue has the shape [5] in the job, but this group has created it with [1]" in caplog.text
    )
