"""Records what a release stores, and what its manual shows. Run it once for each release.

    PYTHON tests/releases/record.py CHECKOUT VERSION

PYTHON has the release of CHECKOUT installed, and the trainers. What the release stores is added to
the earlier records, and stays for good:

    VERSION/stored/         what the jobs of stored_jobs.py left half way, and how they ended
    VERSION/final/          the `everstep-final-*` of a job whose export has failed
    VERSION/directories/    what the jobs of memory_jobs.py have left in their `directory`
    pickled/VERSION.pt      the objects of pickled_objects.py
    unwrapped/VERSION.zip   the checkpoints of unwrapping_jobs.py

The record of its manual replaces that of the release before:

    last_manual/surface.txt   a line for each name, argument, option, variable, route, key and event
                              that the manual shows, and for each message on a link
    last_manual/programs/     the examples, the Python blocks of the manual that run alone, and the
                              loops with in-memory checkpoints from tests/memory/recipes.py
"""

import dataclasses
import json
import os
import pickle
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import memory_directories
import offered_answers
import offered_commands
import offered_logs
import offered_messages
import offered_names
import stored_jobs

HERE = Path(__file__).resolve().parent
# Each block of these pages runs after the first block of the first page.
PAGES_THAT_RUN = (
    "reference/loops",
    "reference/samplers",
    "reference/checkpointer",
    "migrate/from-torchft",
)
NEEDS_MORE = r"(from|import) (webdataset|datasets|streaming)"
# Each of its five steps adds 1 to each weight.
EXPORT_FAILS = """
import torch
import everstep as es

net = torch.nn.Linear(1, 2, bias=False)
torch.nn.init.zeros_(net.weight)
with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=1.0))
    for _ in manager.steps(5):
        optimizer.zero_grad()
        (-model(torch.ones(1))).sum().backward()
        optimizer.step()
torch.save(net.state_dict(), "missing/model.pt")
"""


def surface(checkout: Path) -> set[str]:
    files = [checkout / "README.md", *checkout.glob("docs/**/*.md")]
    files += [*checkout.glob("examples/**/*.md"), *checkout.glob("examples/**/*.py")]
    pages = "\n".join(it.read_text("utf-8") for it in files if it.parent.name != "internals")
    # The manual lists the variables that the agent sets for itself, and calls them internal.
    pages = re.sub(r".*\| Internal\..*", "", pages)
    answers = offered_answers.offered(possible_routes(checkout)) | offered_logs.offered()
    return (
        offered_names.offered(pages, (checkout / "docs/reference/api.md").read_text("utf-8"))
        | offered_commands.offered(pages)
        | {line for line in answers if is_shown(line, pages)}
        | offered_messages.offered()
    )


def is_shown(line: str, pages: str) -> bool:
    """Return whether the pages quote this route, key, metric or event as code."""
    if line.startswith("log event "):
        names = line.removeprefix("log event ").split(": ")
    else:
        names = [line.split()[-1].rpartition(".")[2]]
    # A key may be quoted at the end of a path, or within an example of JSON.
    patterns = [rf'[`". ]{re.escape(it)}[`".[?{{]' for it in names if it != "*"]
    return all(re.search(pattern, pages) for pattern in patterns)


def write_manual(checkout: Path, folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    (folder / "surface.txt").write_text("".join(f"{it}\n" for it in sorted(surface(checkout))))
    write_programs(checkout, folder / "programs")


def possible_routes(checkout: Path) -> set[str]:
    files = (checkout / "src/everstep/lighthouse").glob("*.py")
    source = "\n".join(file.read_text("utf-8") for file in files)
    paths = {"/", "/jobs/NAME", *re.findall(r'"(/[\w/-]+)"', source)} - {"/link"}
    for words in re.findall(r"/api/v1/\{\w+:([\w|-]+)\}", source):
        paths.update(f"/api/v1/{word}" for word in words.split("|"))
    return paths


def write_programs(checkout: Path, folder: Path) -> None:
    """They end in .txt, so that no formatter takes them for ours."""
    folder.mkdir()
    for example in checkout.glob("examples/**/*.py"):
        shutil.copyfile(example, folder / f"example-{example.name}.txt")
    shutil.copyfile(checkout / "tests/memory/recipes.py", folder / "memory-recipes.py.txt")
    pages = [checkout / f"docs/{name}.md" for name in PAGES_THAT_RUN]
    frame = python_blocks(pages[0])[0]
    for page in pages:
        alone = [block for block in python_blocks(page) if not re.search(NEEDS_MORE, block)]
        for number, block in enumerate(alone):
            if block != frame:
                (folder / f"{page.stem}-{number:02}.py.txt").write_text(f"{frame}\n{block}")


def python_blocks(page: Path) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", page.read_text("utf-8"), re.DOTALL | re.MULTILINE)


def write_stored(folder: Path) -> None:
    """The outcome is that of a job that was never stopped."""
    folder.mkdir()
    for kind in [*stored_jobs.OWN_LOOPS, *stored_jobs.TRAINERS]:
        run_job(kind, folder, stored_jobs.STOPPED_AT)
        with tempfile.TemporaryDirectory() as elsewhere:
            outcome = run_job(kind, Path(elsewhere), stored_jobs.ENDS_AT)
        outcome["first_step"] = stored_jobs.STOPPED_AT
        (folder / f"{kind}.json").write_text(json.dumps(outcome) + "\n")
    for file in folder.rglob(".metadata"):
        # A Checkpointer notes no path, and its index must keep its digest.
        if not any(file.parent.glob("everstep-*.json")):
            forget_where_it_was_written(file)


def run_job(kind: str, folder: Path, steps: int) -> dict[str, object]:
    command = [sys.executable, str(HERE / "stored_jobs.py"), kind, kind, str(steps)]
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=True)
    return json.loads(done.stdout.splitlines()[-1])


def write_final(folder: Path) -> None:
    with tempfile.TemporaryDirectory() as elsewhere:
        Path(elsewhere, "train.py").write_text(EXPORT_FAILS)
        run = ["-m", "everstep.cli", "run", "--replica-groups=auto", "--max-restarts=0", "train.py"]
        subprocess.run([sys.executable, *run], cwd=elsewhere, check=False)
        (written,) = Path(elsewhere).glob("everstep-final-*")
        shutil.copytree(written, folder)
    if not any(folder.glob("everstep-*.json")):
        forget_where_it_was_written(folder / ".metadata")


def forget_where_it_was_written(file: Path) -> None:
    """torch notes the absolute path of a checkpoint in it, and never reads that."""
    metadata = pickle.loads(file.read_bytes())
    if metadata.storage_meta is not None:
        storage = dataclasses.replace(metadata.storage_meta, checkpoint_id=file.parent.name)
        metadata.storage_meta = storage
        file.write_bytes(pickle.dumps(metadata))


def main() -> None:
    checkout, folder = Path(sys.argv[1]), HERE / sys.argv[2]
    os.environ["OMP_NUM_THREADS"] = "1"
    folder.mkdir()
    write_manual(checkout, HERE / "last_manual")
    write_stored(folder / "stored")
    write_final(folder / "final")
    memory_directories.record_all(folder / "directories")
    pickled = HERE / "pickled" / f"{folder.name}.pt"
    subprocess.run([sys.executable, HERE / "pickled_objects.py", pickled], check=True)
    unwrapped = HERE / "unwrapped" / f"{folder.name}.zip"
    subprocess.run([sys.executable, HERE / "unwrapping_jobs.py", unwrapped], check=True)


if __name__ == "__main__":
    main()
