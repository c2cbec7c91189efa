"""The results that collectives on the default group must have, on CPUs and on GPUs."""

from pathlib import Path

FORMS_SCRIPT = Path(__file__).with_name("forms_script.py")
REFUSALS = {
    "sparse_sum": "ConfigError: dist.all_reduce() of a sparse tensor",
    "product": "ConfigError: ReduceOp.PRODUCT is not supported",
    "gather_without_room": "ConfigError: dist.all_gather() has 2 elements",
    "scatter_of_objects_into_nothing": "ValueError: Expected argument scatter_object_output_list",
}


def results_among(present, size):
    """Return what `collectives()` gives while only these ranks are there."""
    values = [rank + 1 for rank in present]
    total = sum(values) / len(values) * size
    return {
        "sum": total,
        "large": [total],
        "count": int(total + 0.5),
        "min": values[0],
        "broadcast": values[0],
        "reduce_scatter": total,
        "all_to_all": [rank + 1 if rank in present else 0 for rank in range(size)],
        "gathered": [rank + 1 if rank in present else values[0] for rank in range(size)],
        "objects": ["x" * values[0]],
    }


def check_forms(start, monkeypatch, ranks):
    monkeypatch.setenv("RANKS_PER_GROUP", str(ranks))
    job = start("--no-standby", "--max-restarts=0", FORMS_SCRIPT, ranks=ranks).wait()
    assert len(job.said("forms")) == 2 * ranks
    for said in job.said("forms"):
        for form, outcome in said["outcomes"].items():
            assert outcome.startswith(REFUSALS.get(form, "right")), f"{form}: {outcome}"
