"""Checks that each file of a job holds what it claims. All counts must agree with the weights."""

import re

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from everstep.state.manifest import Limits, build, decode
from tests.replica_groups.faults_by_line import parts

ORIGIN = 7.0


def write_pretrained(path):
    net = parts.Net()
    net.origin += ORIGIN
    net.layer.load_state_dict({"weight": torch.ones(1, 4), "bias": torch.ones(1)})
    torch.save(net.state_dict(), path)


def flaws_of_results(folder, planned_steps, folds, reference):
    """Check the export, and what each rank had at its end.

    If failures do not change the script's batches, `reference` is an undisturbed run's export.
    """
    if not (folder / "export.pt").exists():
        return ["the export is missing"]
    export = torch.load(folder / "export.pt")
    model = export["model"]
    steps = model["age"].item()
    counts = _counts_in(export) | {"folds": model["folds"].item()}
    expected = dict.fromkeys(counts, steps) | {"origin": ORIGIN, "folds": folds}
    flaws = [] if counts == expected else [f"the export has {counts}"]
    uses = model["uses"] + _postponed_for_good(folder)
    if "history" in export:
        flaws += _flaws_of_epochs(folder, export, uses, planned_steps // parts.STEPS_PER_EPOCH)
    elif steps != planned_steps or uses.max() - uses.min() > 1:
        flaws.append(f"the export has {steps} steps, on the samples {model['uses'].tolist()}")
    if reference and not _is_close(model, torch.load(reference)["model"], tolerance=1e-5):
        flaws.append("the export has other weights than that of an undisturbed run")
    for path in folder.glob("end-*.pt"):
        end = torch.load(path)
        variables = {it: end[it] for it in ("best", "history") if it in end}
        has_same_counts = _counts_in(end) == _counts_in(export)
        if not (has_same_counts and variables.items() <= export.items()):
            flaws.append(f"{path.name} has {_counts_in(end) | variables}")
        if not _is_close(end["model"], model, tolerance=0):
            flaws.append(f"{path.name} has other weights than the export")
    return flaws


def _postponed_for_good(folder):
    """Return 1 for each sample that the log reports as not trained on, and 0 for the others.

    The last live group does not retry a batch that has crashed another (B4 of the protocol).
    """
    named = re.findall(r"not trained on: samples ([\d, ]+)", (folder / "log").read_text())
    return torch.isin(parts.SAMPLES, torch.tensor([int(n) for it in named for n in it.split(",")]))


def _flaws_of_epochs(folder, export, uses, epochs):
    flaws = []
    history = export["history"]
    # The last step may be filled up with samples of the next epoch.
    is_padding = uses.sum() - epochs * len(uses) < parts.GLOBAL_BATCH_SIZE
    if not (uses.min() == epochs and uses.max() <= epochs + 1 and is_padding):
        flaws.append(f"{epochs} epochs have trained on the samples {uses.tolist()}")
    scores = parts.SCORES[:epochs]
    totals = [total for _, _, total in history]
    has_scores = [it[:2] for it in history] == list(enumerate(scores))
    if not has_scores or sum(totals) != export["steps"] or export["best"] != max(scores):
        flaws.append(f"the export has the history {history}, and {export['best']} as its best")
    best = torch.load(folder / "run/best.pt")
    epoch, steps = best["epoch"], best["model"]["age"].item()
    if epoch != scores.index(max(scores)) or steps != sum(totals[: epoch + 1]):
        flaws.append(f"best.pt is of epoch {epoch} and step {steps}, with the history {history}")
    return flaws


def _is_close(weights, others, tolerance):
    return all(torch.allclose(it, others[name], 0, tolerance) for name, it in weights.items())


def _counts_in(saved):
    """Return how many updates each object of a saved state has had."""
    scheduler = saved.get("scheduler") or saved["optimizer"]["schedulers"]["LambdaLR 0"]
    counts = {
        "weights": saved["model"]["age"].item(),
        "scheduler": scheduler["last_epoch"],
        "origin": saved["model"]["origin"].item(),
    }
    # Only a resume shows the variables that a Checkpointer has found by itself.
    if "steps" in (progress := saved.get("progress", saved)):
        counts["counter"] = progress["steps"]
    if average := saved.get("average"):
        counts["average's counter"] = average["n_averaged"].item()
        # The mean of the ages 1 to n is (n + 1) / 2.
        counts["average"] = max(0, round(2 * average["module.age"].item() - 1, 3))
    return counts


def flaws_of_checkpoints(folder):
    flaws = []
    for path in [*folder.glob("run/step-*"), *folder.glob("everstep-final-*/step-*")]:
        number = path.name.removeprefix("step-").removesuffix(".pt")
        # A Checkpointer's folder counts once it has this file.
        if not number.isdecimal() or (path.is_dir() and not (path / ".metadata").exists()):
            continue
        counts = _counts_in(_read_checkpointers(path) if path.is_dir() else torch.load(path))
        if counts != dict.fromkeys(counts, int(number)) | {"origin": ORIGIN}:
            flaws.append(f"{path.relative_to(folder)} has {counts}")
    return flaws


def _read_checkpointers(path):
    file = path.parent.parent / "as-one-file.pt"
    dcp_to_torch_save(path, file)
    saved = torch.load(file, weights_only=False)
    plain = build(decode(saved.pop("everstep.tree"), Limits()))
    return plain | {name: saved[name] for name in ("model", "average") if name in saved}
