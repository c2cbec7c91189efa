"""Follows a guide as its reader would: saves the scripts, types the commands, reads the output.

`python -m tests.commands.manual.reader docs/getting-started/tutorial.md` does that, and prints all real output. With
`--draft` it continues where the page shows other output, so that a writer can paste the real one.
`guide.py` describes what a page may say.
"""

import argparse
import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.commands.manual import guide
from tests.support import proc
from tests.support.namespaces import Hosts
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[3]
DEADLINE_S = 240.0
DRAFT_PATIENCE_S = 90.0
LOOK_S = 0.1
SHOWN_LINES = 60


@dataclass
class Terminal:
    """One command, with its output in a file."""

    command: str
    node: str
    process: subprocess.Popen[bytes]
    log: Path
    # The page has shown the output up to this line.
    lines_read: int = 0

    def lines(self) -> list[str]:
        return self.log.read_text(errors="replace").splitlines()

    def has_ended(self) -> bool:
        return self.process.poll() is not None

    def find(self, shown: list[str]) -> tuple[set[int], list[str]]:
        """Return the numbers of the unread lines that match, and the shown lines without a match."""
        unread = list(enumerate(self.lines()))[self.lines_read :]
        found: set[int] = set()
        missing = []
        for line in shown:
            if line.strip() in ("", "..."):
                continue
            pattern = guide.pattern_of(line)
            matches = (at for at, real in unread if at not in found and pattern.search(real))
            if (number := next(matches, None)) is None:
                missing.append(line)
            else:
                found.add(number)
        return found, missing

    def kill(self) -> None:
        """Kill all that the command has started, also processes in sessions of their own."""

        def have_exited() -> bool:
            left = proc.with_environment(f"GUIDE_TERMINAL={self.log}")
            left += proc.of_session(self.process.pid)
            left += [child for stat in left for child in proc.descendants(stat.pid)]
            for stat in left:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(stat.pid, signal.SIGKILL)
            return not left

        wait_until(have_exited, DEADLINE_S, every_s=LOOK_S)
        self.process.wait()


class Reader:
    def __init__(self, page: Path, directory: Path, *, is_draft: bool = False) -> None:
        self._page = page
        self._directory = directory
        self._is_draft = is_draft
        self._home = directory / "home"
        self._nodes: list[str] = []
        self._hosts: Hosts | None = None
        self._switched_off: set[str] = set()
        self._replacements: list[list[str]] = []
        self._settings: list[str] = []
        self._named: dict[str, Terminal] = {}
        self.terminals: list[Terminal] = []

    def follow(self) -> None:
        with self.following():
            pass

    @contextlib.contextmanager
    def following(self) -> Iterator[None]:
        """Follow the page. What it leaves running is killed at the end of the block."""
        steps = guide.steps_of(self._page)
        self._nodes = guide.nodes_of(steps)
        self._home.mkdir()
        (self._home / "examples").symlink_to(ROOT / "examples")
        with Hosts(self._nodes) if self._nodes else contextlib.nullcontext() as self._hosts:
            try:
                for step in steps:
                    self._take(step)
            except AssertionError as error:
                raise AssertionError(f"{self._page.name}:{step.line}: {error}") from None
            else:
                yield
            finally:
                for terminal in self.terminals:
                    terminal.kill()

    def transcript(self, lines_max: int = SHOWN_LINES) -> str:
        parts = []
        for terminal in self.terminals:
            parts += [f"{terminal.node}$ {terminal.command}", *terminal.lines()[-lines_max:], ""]
        return "\n".join(parts)

    def _take(self, step: guide.Step) -> None:
        block = step.block or ""
        match step.verb:
            case "file":
                (self._home / step.argument).write_text(self._replaced(block))
            case "patch":
                file = self._home / step.argument
                file.write_text(guide.patched(file.read_text(), self._replaced(block)))
            case "run":
                self._run_block(step)
            case "hidden":
                self._run(guide.Command(step.argument), {})
            case "token":
                manual = (ROOT / "docs/concepts/security.md").read_text(encoding="utf-8")
                (command,) = re.findall(r"^\(umask .*", manual, flags=re.MULTILINE)
                self._run(guide.Command(command.replace("> token", f"> {step.argument}")), {})
            case "output":
                self._expect(self._called(step.argument)[0], block.splitlines())
            case "wait":
                name, text = shlex.split(step.argument)
                self._wait_for_text(self._called(name)[0], text)
            case "ctrl-c":
                for terminal in self._called(step.argument):
                    os.killpg(terminal.process.pid, signal.SIGINT)
            case "exits":
                name, code = step.argument.split()
                for terminal in self._called(name):
                    self._expect_exit(terminal, int(code))
            case "power-off":
                self._power_off(step.argument)
            case "replace":
                self._replacements.append(shlex.split(step.argument))
            case other:
                assert other in ("skip", "needs", "tested-by", "generated"), f"what is {other}?"

    def _run_block(self, step: guide.Step) -> None:
        *first, last = step.commands
        for_all = {name: value for name, value in step.options.items() if name in ("on", "poll")}
        for command in first:
            self._run(command, for_all)
        self._run(last, step.options)

    def _run(self, command: guide.Command, options: dict[str, str]) -> None:
        text = self._replaced(command.text)
        if text.startswith(("export ", "cd ")):
            self._settings.append(text)
            return
        terminals = [
            self._poll(text, node, command.shown) if "poll" in options else self._start(text, node)
            for node in options.get("on", "").split(",")
        ]
        for terminal in terminals:
            if "background" in options:
                self._named[f"{options['background']}@{terminal.node}"] = terminal
            else:
                self._expect_exit(terminal, int(options.get("exit", 0)))
        self._expect(terminals[0], command.shown)

    def _poll(self, text: str, node: str, shown: list[str]) -> Terminal:
        deadline = time.monotonic() + self._patience_s
        while True:
            terminal = self._start(text, node)
            wait_until(terminal.has_ended, DEADLINE_S, what=f"`{text}` ends")
            _, missing = terminal.find(shown)
            if not missing or time.monotonic() > deadline:
                return terminal
            self.terminals.pop().kill()

    def _start(self, text: str, node: str) -> Terminal:
        log = self._directory / f"terminal-{len(self.terminals)}.log"
        # Commands find a job by a file in TMPDIR, so each machine needs its own.
        disk = self._directory / (node or "tmp")
        disk.mkdir(exist_ok=True)
        environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "TMPDIR": str(disk),
            "PYTHONUNBUFFERED": "1",
            "OMP_NUM_THREADS": "1",
            "GUIDE_TERMINAL": str(log),
        }
        shell = ["bash", "-ec", "\n".join([*self._settings, text])]
        with log.open("wb") as file:
            process = subprocess.Popen(
                [*self._log_in(node), *shell] if node else shell,
                cwd=self._home,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self.terminals.append(Terminal(text, node, process, log))
        return self.terminals[-1]

    def _log_in(self, node: str) -> list[str]:
        """Switch the node on if it is off, and return the words that run a command on it."""
        assert self._hosts is not None
        if node in self._switched_off:
            self._switched_off.remove(node)
            self._hosts.plug(node)
        names = self._directory / "hosts"
        if not names.exists():
            lines = [f"{self._hosts.address(name)} {name}\n" for name in self._nodes]
            names.write_text("127.0.0.1 localhost\n" + "".join(lines))
        boot = (
            f"hostname {node} && mount --bind {names} /etc/hosts && "
            'mount --bind /dev/null /etc/resolv.conf && exec "$@"'
        )
        network = f"--net={self._hosts.file(node)}"
        return ["nsenter", network, "unshare", "--mount", "--uts", "sh", "-c", boot, "sh"]

    def _power_off(self, node: str) -> None:
        assert self._hosts is not None
        self._hosts.unplug(node)
        self._switched_off.add(node)
        for terminal in self.terminals:
            if terminal.node == node:
                terminal.kill()
        self._named = {name: it for name, it in self._named.items() if it.node != node}

    def _expect(self, terminal: Terminal, shown: list[str]) -> None:
        self._watch(terminal, lambda: not terminal.find(shown)[1], self._patience_s)
        found, missing = terminal.find(shown)
        terminal.lines_read = max(found, default=terminal.lines_read - 1) + 1
        if missing:
            self._complain("\n".join([f"`{terminal.command}` did not print:", *missing]))

    def _wait_for_text(self, terminal: Terminal, text: str) -> None:
        def is_there() -> bool:
            return any(text in line for line in terminal.lines()[terminal.lines_read :])

        self._watch(terminal, is_there, DEADLINE_S)
        assert is_there(), f"`{terminal.command}` did not print {text!r}"

    def _watch(self, terminal: Terminal, is_done: Callable[[], bool], patience_s: float) -> None:
        with contextlib.suppress(AssertionError):
            wait_until(lambda: terminal.has_ended() or is_done(), patience_s, every_s=LOOK_S)

    def _expect_exit(self, terminal: Terminal, code: int) -> None:
        wait_until(terminal.has_ended, DEADLINE_S, what=f"`{terminal.command}` ends")
        if terminal.process.returncode != code:
            self._complain(f"`{terminal.command}` exited with {terminal.process.returncode}")

    def _complain(self, text: str) -> None:
        assert self._is_draft, text
        print(f"MISMATCH: {text}\n", flush=True)

    @property
    def _patience_s(self) -> float:
        return DRAFT_PATIENCE_S if self._is_draft else DEADLINE_S

    def _called(self, name: str) -> list[Terminal]:
        found = [it for key, it in self._named.items() if name in (key, key.partition("@")[0])]
        assert found, f"no command runs in the background as {name}"
        return found

    def _replaced(self, text: str) -> str:
        for old, new in self._replacements:
            text = text.replace(old, new)
        return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("page", type=Path)
    parser.add_argument("--draft", action="store_true")
    args = parser.parse_args()
    # Both signals must end the commands too. A shell's background job would ignore SIGINT.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as directory:
        reader = Reader(args.page, Path(directory), is_draft=args.draft)
        try:
            reader.follow()
        finally:
            print(reader.transcript(sys.maxsize))


if __name__ == "__main__":
    main()
