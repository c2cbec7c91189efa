"""Runs `everstep campaign` for a script with replica groups: injects failures, and checks the run.

A *contender* is a launcher under test: Everstep, or a baseline such as torchft. probe.py is loaded
into every worker, and records its steps. The code in checker/ checks those records. With `--replay`
it also trains the recorded steps again in plain PyTorch, and compares the weights. A script with
`exact=True` also runs undisturbed, and must come to the same weights.
"""

import concurrent.futures
import contextlib
import dataclasses
import multiprocessing
import os
import secrets
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from everstep.commands.fault_injection import probe, sandbox
from everstep.commands.fault_injection.checker.exact import UNDISTURBED_FOLDERS
from everstep.commands.fault_injection.checker.recipe import Recipe
from everstep.commands.fault_injection.checker.records import Intervention, read
from everstep.commands.fault_injection.checker.run_result import UNDISTURBED_RUNS, retrain
from everstep.commands.fault_injection.job import Finished, Job, Stalled, WeightsNotFinite
from everstep.commands.fault_injection.machines import Machines
from everstep.commands.fault_injection.plan import Contender, Plan
from everstep.commands.fault_injection.private_files import PrivateFiles, expected_directories
from everstep.commands.fault_injection.results import Results
from everstep.commands.fault_injection.schedule import CALM_STEPS_MIN, KINDS
from everstep.commands.fault_injection.storage import Storage
from everstep.commands.fault_injection.strikes import Strikes
from everstep.errors import ConfigError, EverstepError

# Writing the results takes CPU time from the job, so it is not done more often than this.
WRITE_EVERY_S = 60.0
# At the end a worker is ordered to save its weights. The job makes this many more steps, so that
# the worker has time to do so.
FINAL_SAVE_STEPS = 3
_RUINED = (
    "one worker's NaN reached the weights, so fault injection stopped. es.Optimizer skips such "
    "steps, unless it has skip_nonfinite=False (`everstep help bad-data`)"
)


def run(
    plan: Plan, environ: Mapping[str, str], baselines: Sequence[Contender] = (), *, first: int = 0
) -> int:
    """Carry the plan out, and return the exit code: 0 if Everstep's run has passed.

    Everstep and the baselines run one after another. `first` is the index of the one that begins.
    """
    plan.check()
    # This starts the whole program again within the sandbox, and returns only in that new process.
    sandbox.enter(environ)
    _print(plan.about_checkpoints)
    _check_replay_file(plan)
    results = Results(plan)
    contenders = [plan.everstep, *baselines]
    try:
        for contender in contenders[first:] + contenders[:first]:
            is_baseline = contender in baselines
            try:
                _put_through_failures(plan, contender, environ, results)
            except EverstepError as error:
                if not is_baseline:
                    raise
                _print(f"{contender.name}: {error}")
            results.write()
            _run_undisturbed(plan, results.folder_of(contender.name), environ)
            _retrain(plan, contender, results, is_baseline=is_baseline)
    finally:
        if tables := results.write():
            _print(f"\n{tables}\nThe tables, the picture and all logs are in {plan.results}")
    return 0 if results.runs[plan.everstep.name].is_passed else 1


@contextlib.contextmanager
def _started(
    plan: Plan, contender: Contender, folder: Path, environ: Mapping[str, str]
) -> Iterator[tuple[Job, Storage]]:
    """Run the contender on new machines and an empty disk, until the block ends."""
    variables = _prepare(plan, folder, environ)
    with contextlib.ExitStack() as stack:
        # Without `--checkpoints` no disk is mounted, and no failure uses `storage`.
        storage = Storage(plan.checkpoints or Path())
        shared = [folder]
        if plan.checkpoints is not None:
            stack.enter_context(storage)
            shared.append(plan.checkpoints)
        # The campaign has a /run of its own, which is in memory (sandbox.py).
        in_memory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/run")))
        files = PrivateFiles(in_memory / "private", expected_directories(plan), shared=shared)
        stack.enter_context(files)
        # The machine "head" never fails. It runs the contender's service, if there is one.
        machines = stack.enter_context(Machines(["head", *plan.machines], folder, variables, files))
        job = Job(plan, contender, machines, folder)
        _print(
            f"{contender.name} starts on {plan.nodes} nodes. Their logs are in {folder / 'logs'}"
        )
        if contender.service:
            machines.start("head", contender.service)
        job.start(*job.nodes)
        yield job, storage


def _put_through_failures(
    plan: Plan, contender: Contender, environ: Mapping[str, str], results: Results
) -> None:
    """Run one contender, and inject the planned failures.

    A run that ends or stalls early is recorded as an Intervention, which fails the check that the
    job recovers. Raises EverstepError if it stalls before its first step.
    """
    folder = results.add_run(contender.name)
    with _started(plan, contender, folder, environ) as (job, storage):
        try:
            job.until_all_train()
            _strike_all(job, Strikes(job, storage), results)
        except Finished:
            job.record(Intervention(time.monotonic(), "the script ended early; give it more steps"))
        except WeightsNotFinite:
            job.record(Intervention(time.monotonic(), _RUINED))
        except Stalled as stalled:
            if job.steps_seen == 0:
                raise EverstepError(f"no torch optimizer has made a step: {stalled}") from None
            job.record(Intervention(time.monotonic(), f"fault injection stopped early: {stalled}"))


def _prepare(plan: Plan, folder: Path, environ: Mapping[str, str]) -> dict[str, str]:
    """Make the folder for one contender's run, and return the environment of its machines."""
    for name in ("steps", "orders", "weights", "logs", "probe"):
        (folder / name).mkdir(parents=True)
    # Python imports `sitecustomize` when it starts. So with this file on the PYTHONPATH, every
    # Python process of the job loads the probe.
    loader = probe.SITECUSTOMIZE.format(folder=str(folder), keeps_weights=plan.replay is not None)
    (folder / "probe" / "sitecustomize.py").write_text(loader)
    search_path = filter(None, [str(folder / "probe"), environ.get("PYTHONPATH")])
    # The launchers believe that each has a machine of its own, and would use all its cores.
    threads = max(1, len(os.sched_getaffinity(0)) // (plan.nodes * plan.nproc_per_node))
    return {
        "OMP_NUM_THREADS": str(threads),
        # With long steps, the default would keep a hung worker for longer than `--patience`.
        "EVERSTEP_STUCK_KILL_TIMEOUT": "60",
        **environ,
        "PYTHONPATH": os.pathsep.join(search_path),
        "EVERSTEP_TOKEN": secrets.token_hex(16),
    }


def _run_undisturbed(plan: Plan, folder: Path, environ: Mapping[str, str]) -> None:
    """If the script is exact, run it as far again without failures, on two numbers of nodes."""
    steps = {step.number for step in read(folder).steps if step.sketch}
    if not steps:
        return
    _print(f"The script is exact, so it runs its {len(steps)} steps twice more without faults.")
    for nodes in (plan.nodes, plan.nodes - 1):
        calm = dataclasses.replace(plan, nodes=nodes, failures=0, replay=None)
        own_folder = folder / UNDISTURBED_FOLDERS.format(nodes=nodes)
        with _started(calm, calm.everstep, own_folder, environ) as (job, _):
            try:
                job.until_steps(len(steps) + FINAL_SAVE_STEPS)
            except Finished:
                pass
            except Stalled as stalled:
                _print(f"This run stopped early: {stalled}")


def _strike_all(job: Job, strikes: Strikes, results: Results) -> None:
    # `contender.failures` limits the number of failures. None selects the whole schedule.
    schedule = job.plan.schedule[: job.contender.failures]
    written_at = time.monotonic()
    for number, planned in enumerate(schedule, start=1):
        failure = strikes.strike(planned)
        place = f" ({failure.node})" if failure.node else ""
        _print(
            f"{job.contender.name} {number}/{len(schedule)}: {KINDS[failure.kind]}{place}; all "
            f"workers train again after {failure.whole_at - failure.at:.1f} s"
        )
        if time.monotonic() > written_at + WRITE_EVERY_S:
            results.write()
            written_at = time.monotonic()
    # Let the job train on after the last failure too, and then measure its memory once more.
    job.until_steps(CALM_STEPS_MIN)
    job.record_usage()
    if job.contender.status:
        job.record_status()
    # The replay goes only as far as the last saved weights. So that it covers the whole run, one
    # worker is ordered to save its weights after each step from now on.
    job.send_order(job.worker_pid(job.nodes[0], local_rank=0), "keep")
    job.until_steps(FINAL_SAVE_STEPS)


def _check_replay_file(plan: Plan) -> None:
    """Try the file of `--replay` now, so that a mistake in it does not show only at the end."""
    if plan.replay is None:
        return
    with _process_pool() as pool:
        if error := pool.submit(_recipe_of(plan).try_out).exception():
            raise ConfigError(
                f"--replay {plan.replay} needs a class Plain, as `everstep help fault-injection` shows. "
                f"A trial step and validation with this file raised {error!r}"
            )


def _retrain(plan: Plan, contender: Contender, results: Results, *, is_baseline: bool) -> None:
    """Replay the contender's run, and unless it is a baseline, train undisturbed to compare."""
    if plan.replay is None:
        return
    runs = 0 if is_baseline else UNDISTURBED_RUNS
    further_runs = f", and trains {runs} times undisturbed" if runs else ""
    _print(f"The checker replays that run{further_runs}.")
    folder = results.folder_of(contender.name)
    with _process_pool() as pool:
        results.retrainings[contender.name] = retrain(folder, _recipe_of(plan), pool, runs=runs)
    results.write()
    # The saved weights take much disk space, so they are kept only if Everstep's run has failed.
    if results.runs[contender.name].is_passed or is_baseline:
        shutil.rmtree(folder / "weights")


def _recipe_of(plan: Plan) -> Recipe:
    assert plan.replay is not None
    return Recipe(plan.replay.resolve(), arguments=plan.script[1:])


@contextlib.contextmanager
def _process_pool() -> Iterator[concurrent.futures.Executor]:
    """Yield a pool with one process for each core. Ctrl-C or an exception kills the processes."""
    cores = len(os.sched_getaffinity(0))
    context = multiprocessing.get_context("spawn")
    with concurrent.futures.ProcessPoolExecutor(cores, context) as pool:
        try:
            yield pool
        except BaseException:
            for process in multiprocessing.active_children():
                process.kill()
            raise


def _print(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()
