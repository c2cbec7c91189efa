"""`make release-check`: everything that a release must pass, in parts that are remembered.

Each commit has a record in build/release-check, with every test that has passed. So the command
can be stopped at any time, and resumes where it was. `--status` only prints what is left.
`-k` runs some tests of a part first. Two commands can run at once, with different parts.
The report of a failed test is added to PART.failed in the record as soon as the test ends.

The soak and the injected faults are samples. The table shows their seed, and `--seed` repeats them.
`--full` runs everything instead, which takes many hours.

After a late fix, `--since COMMIT --again PART...` takes over what has passed on that commit,
except in the parts that the fix touches. A fix of tests alone touches none. The table says so.

To continue in another clone, run `--save` and commit .ci/release-check, where `--since` also looks.
"""

import argparse
import contextlib
import dataclasses
import fcntl
import json
import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.release_plugin import PASSED_FILE_VARIABLE
from tests.support import proc
from tests.support.fork_server import adopting_orphans

ROOT = Path(__file__).resolve().parents[1]
RECORDS = ROOT / "build" / "release-check"
SAVED_RECORDS = ROOT / ".ci" / "release-check"
PARALLEL = ("-n", "auto", "--dist", "worksteal")
PYTEST = ("pytest", *PARALLEL)
# These are the tests of `make test`, and the soak tests that no release may do without.
RELEASE_TESTS = (*PYTEST, "--release")
SOAK = (
    *PYTEST,
    "-m",
    "soak and not extra",
    "--hypothesis-profile=soak",
    "-ofaulthandler_timeout=0",
)
SOAK_ONE_IN = 12
# After Ctrl-C the tests have this long to stop their jobs and print their failures.
STOP_TIMEOUT_S = 30.0
# These parts of the tests are the same with any torch, since they never import it.
WITHOUT_TORCH = ("replica_groups/checkers", "core", "security/fuzz", "link", "net", "simulator")
# No test in these trains in replica groups, so the join mode cannot matter.
WITHOUT_GROUPS = (*WITHOUT_TORCH, "replica_groups/collectives", "monitor", "launcher/rendezvous")


@dataclasses.dataclass(frozen=True)
class Part:
    name: str
    command: Sequence[str]
    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # A part that runs a sample gets this as --seed, unless it has already begun with another.
    seed: int | None = None


def _make(*arguments: str) -> tuple[str, ...]:
    return ("make", "--no-print-directory", *arguments)


def _python(*arguments: str) -> tuple[str, ...]:
    return (sys.executable, "-m", *arguments)


def _ignoring(folders: Sequence[str]) -> list[str]:
    return [f"--ignore=tests/{folder}" for folder in folders]


def _long_parts(seed: int, is_full: bool) -> list[Part]:
    """Return the parts that --full extends. Their names differ, so that no sample counts for all."""
    simulator = _python("tests.soak_seeds", "--minutes")
    faults = _python(*SOAK, "tests/replica_groups/faults_by_line")
    have_own_parts = ["replica_groups/faults_by_line", "repository/test_bench.py"]
    soak = _python(*SOAK, "--durations=15", *_ignoring(have_own_parts))
    memory = (sys.executable, "bench/replica_groups/soak.py", "--minutes")
    if is_full:
        return [
            Part("simulator-full", (*simulator, "20")),
            Part("memory-full", (*memory, "20")),
            Part("every-line-full", (*faults, "--every-line")),
            Part("soak-full", soak),
        ]
    return [
        Part("simulator", (*simulator, "3")),
        Part("memory", (*memory, "6")),
        Part("every-line", faults, seed=seed),
        Part("soak", (*soak, f"--one-in={SOAK_ONE_IN}"), seed=seed),
    ]


def parts(emulated_torches: Sequence[str], seed: int, *, is_full: bool) -> list[Part]:
    """Return the parts, the quick ones first."""
    on_oldest = (
        "COMPAT_PYTHONS=3.15",
        f"COMPAT_TORCH={emulated_torches[-1]}",
        "COMPAT_TESTS=" + " ".join([*PARALLEL, "--release", "--cold", *_ignoring(WITHOUT_TORCH)]),
    )
    return [
        Part("lint", _make("lint")),
        # Three passes of these tests meet both join modes, users' defaults, and two releases each of
        # Python and torch. The third starts new interpreters, for the bugs that forked ones would hide.
        Part("join-wait", _python(*RELEASE_TESTS), {"EVERSTEP_JOIN": "wait"}),
        Part(
            "join-catch-up",
            _python(*RELEASE_TESTS, *_ignoring(WITHOUT_GROUPS)),
            {"EVERSTEP_JOIN": "run_along"},
        ),
        Part("oldest-torch", _make("compat", *on_oldest)),
        Part("oldest", _make("test-oldest")),
        Part(f"gpu-{emulated_torches[0]}", _make(f"gpu-all-{emulated_torches[0]}")),
        *(Part(f"gpu-{it}", _make(f"gpu-nccl-{it}")) for it in emulated_torches[1:]),
        Part("extra", _make("extra-tests")),
        Part("oldest-trainers", _make("test-oldest-trainers")),
        *(Part(f"torchtitan-{it}", _make(f"test-torchtitan-{it}")) for it in ("0.4", "0.5")),
        Part("other-trainers", _make("test-other-trainers")),
        *_long_parts(seed, is_full),
        Part("benchmarks", _python(*SOAK, "tests/repository/test_bench.py")),
        Part("goodput", (sys.executable, "bench/replica_groups/goodput.py")),
        Part("site", _make("site")),
        Part("dist", _make("dist")),
    ]


def _run_to_its_end(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Return the command's exit code. An interrupt is passed on to all its foreground processes."""
    process = subprocess.Popen(command, cwd=ROOT, env=environment, start_new_session=True)
    try:
        # Adopted orphans are reaped too. As zombies they would still look alive in /proc.
        while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT).si_pid) != process.pid:
            os.waitpid(ended, 0)
        return process.wait()
    except KeyboardInterrupt:
        with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(process.pid, signal.SIGINT)
            process.wait(STOP_TIMEOUT_S)
        raise


class Record:
    """What has passed on one commit."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file = folder / "parts.json"

    @property
    def parts(self) -> dict[str, dict[str, Any]]:
        return json.loads(self._file.read_text()) if self._file.exists() else {}

    def has_passed(self, part: Part) -> bool:
        return self.parts.get(part.name, {}).get("result") == "passed"

    def run(self, part: Part, keywords: str = "") -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        environment = {
            **os.environ,
            **part.environment,
            "PYTEST_PLUGINS": "tests.release_plugin",
            PASSED_FILE_VARIABLE: str(self._passed_file(part)),
        }
        if keywords:
            environment["PYTEST_ADDOPTS"] = shlex.join(["-k", keywords])
        command = list(part.command)
        if part.seed is not None:
            # A new sample could omit a test that has failed.
            entry = {"result": "begun", "seed": part.seed, **self.parts.get(part.name, {})}
            self.note(part, entry)
            command.append(f"--seed={entry['seed']}")
            print(f"seed {entry['seed']}", flush=True)
        # Tests that were skipped are tried again.
        skipped_file = self._passed_file(part).with_suffix(".skipped")
        skipped_file.write_text("")
        began_at = time.monotonic()
        result = "stopped"
        try:
            code = _run_to_its_end(command, environment)
            result = "failed" if code else "begun" if keywords else "passed"
        finally:
            entry = self.parts.get(part.name, {})
            entry["skipped"] = sorted(set(skipped_file.read_text().splitlines()))
            minutes = entry.get("minutes", 0) + (time.monotonic() - began_at) / 60
            self.note(part, {**entry, "result": result, "minutes": round(minutes, 1)})

    def take_over(self, part: Part, earlier: Record) -> None:
        """Count what has passed on an earlier commit, unless this one has begun the part."""
        if part.name in self.parts or part.name not in earlier.parts:
            return
        entry = earlier.parts[part.name]
        self.note(part, {**entry, "since": entry.get("since", earlier._folder.name)})
        if earlier._passed_file(part).exists():
            shutil.copy(earlier._passed_file(part), self._passed_file(part))

    def save(self, records: Path, all_parts: Sequence[Part]) -> None:
        """Replace the record in that folder by as much of this one as `take_over` needs."""
        entries = self._file.read_text()
        shutil.rmtree(records, ignore_errors=True)
        saved = Record(records / self._folder.name)
        saved._folder.mkdir(parents=True)
        saved._file.write_text(entries)
        for part in all_parts:
            if not self.has_passed(part) and self._passed_file(part).exists():
                shutil.copy(self._passed_file(part), saved._passed_file(part))

    def note(self, part: Part, entry: Mapping[str, object]) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        with self._file.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            draft = self._file.with_suffix(".new")
            draft.write_text(json.dumps({**self.parts, part.name: entry}, indent=1))
            draft.replace(self._file)

    def row_of(self, part: Part) -> str:
        entry = self.parts.get(part.name, {"result": "left"})
        details = [f"{entry['minutes']:g} min"] if "minutes" in entry else []
        if self._passed_file(part).exists():
            details.append(f"{len(self._passed_file(part).read_text().splitlines())} tests passed")
        if entry.get("skipped"):
            details.append(f"{len(entry['skipped'])} skipped")
        if "seed" in entry:
            details.append(f"seed {entry['seed']}")
        if "since" in entry:
            details.append(f"wholly or partly on earlier commits, since {entry['since']}")
        return f"{part.name:<17}{entry['result']:<9}{', '.join(details)}".rstrip()

    def _passed_file(self, part: Part) -> Path:
        return self._folder / f"{part.name}.passed"


def find_record(commit: str, folders: Sequence[Path]) -> Record | None:
    """Return the commit's record from the first of these folders that has one."""
    records = (Record(folder / commit) for folder in folders)
    return next((record for record in records if record.parts), None)


def check(
    record: Record, all_parts: Sequence[Part], wanted: Sequence[str], keywords: str = ""
) -> int:
    """Run the wanted parts that have not passed. Return 0 if all parts have passed now."""
    try:
        for part in all_parts:
            if part.name in wanted and not record.has_passed(part):
                print(f"== {part.name}", flush=True)
                record.run(part, keywords)
    except KeyboardInterrupt:
        print("\nstopped: the same command resumes from here")
    for part in all_parts:
        for line in record.parts.get(part.name, {}).get("skipped", ()):
            print(f"skipped in {part.name}: {line}")
    print(*map(record.row_of, all_parts), sep="\n")
    return int(not all(map(record.has_passed, all_parts)))


def run_as_command(
    record: Record, all_parts: Sequence[Part], wanted: Sequence[str], keywords: str = ""
) -> int:
    """Call `check`, and then kill every descendant of this process.

    Tests start processes in sessions of their own, which Ctrl-C does not reach.
    """
    stops = [signal.SIGINT, signal.SIGTERM]
    # nohup ignores this one on purpose.
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        stops.append(signal.SIGHUP)
    for number in stops:
        signal.signal(number, signal.default_int_handler)
    with adopting_orphans():
        try:
            return check(record, all_parts, wanted, keywords)
        finally:
            signal.pthread_sigmask(signal.SIG_BLOCK, stops)
            while left := proc.descendants(os.getpid()):
                for process in left:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(process.pid, signal.SIGKILL)


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.release",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--torches", nargs="+", required=True, help="for the emulated GPUs")
    parser.add_argument("--status", action="store_true")
    parser.add_argument("--save", action="store_true", help="run nothing, and save the record")
    parser.add_argument("--only", nargs="+", metavar="PART")
    parser.add_argument("-k", dest="keywords", default="", help="as for pytest")
    parser.add_argument("--since", metavar="COMMIT")
    parser.add_argument("--again", nargs="*", metavar="PART")
    parser.add_argument(
        "--seed",
        type=int,
        default=secrets.randbelow(10**6),
        help="for the samples that have not begun",
    )
    parser.add_argument("--full", action="store_true", help="run everything, in place of samples")
    args = parser.parse_args()
    all_parts = parts(args.torches, args.seed, is_full=args.full)
    names = [part.name for part in all_parts]
    if unknown := {*(args.only or ()), *(args.again or ())}.difference(names):
        parser.error(f"no part is named {min(unknown)}: choose among {', '.join(names)}")
    if bool(args.since) != (args.again is not None):
        parser.error("--since and --again belong together: name the parts that the fix touches")
    if not args.status and _git("status", "--porcelain"):
        parser.error("the checkout has changes, and a record is for a commit: commit them first")
    commit = _git("rev-parse", "--short=12", "HEAD")
    record = Record(RECORDS / commit)
    if args.since:
        earlier = find_record(_git("rev-parse", "--short=12", args.since), (RECORDS, SAVED_RECORDS))
        if earlier is None:
            parser.error(f"{args.since} has no record: name one in {RECORDS} or {SAVED_RECORDS}")
        for part in all_parts:
            if part.name not in args.again:
                record.take_over(part, earlier)
    if args.save:
        if not record.parts:
            parser.error("nothing has run on this commit: take a record over with --since")
        record.save(SAVED_RECORDS, all_parts)
        print(f"saved: commit {SAVED_RECORDS}, and continue with --since {commit} --again")
        return 0
    print(f"commit {commit}")
    return run_as_command(
        record, all_parts, [] if args.status else args.only or names, args.keywords
    )


if __name__ == "__main__":
    raise SystemExit(main())
