"""Writers that share a terminal keep out of each other's lines."""

import fcntl
import os
import re
import struct
import subprocess
import sys
import termios

import pytest

from everstep.launcher.workers.terminal import TerminalWriter
from everstep.logs import LINE_START
from tests.support.kit.agents import script

OURS = f"{LINE_START}INFO news\n"


def rows_of(shown):
    """Return what a terminal without a right edge makes of these bytes."""
    rows = [""]
    column = 0
    for piece in re.findall(r"(?s)\x1b\[\d*[A-Za-z]|.", shown.decode()):
        if piece in "\r\n":
            rows += [""] * (piece == "\n")
            column = 0
        elif piece in ("\x1b[K", "\x1b[J"):
            rows[-1] = rows[-1][:column]
        elif len(piece) == 1:
            rows[-1] = rows[-1][:column] + piece + rows[-1][column + 1 :]
            column += 1
    return "\n".join(row.rstrip() for row in rows).splitlines()


@pytest.mark.parametrize(
    ("writes", "rows"),
    [
        ([("a:", "\r10%"), ("a:", "\r20%")], ["a:20%"]),
        ([("a:", "\r10% of a long bar"), ("", OURS)], ["INFO news", "a:10% of a long bar"]),
        ([("a:", f"\r10%{OURS}\r20%")], ["INFO news", "a:20%"]),
        ([("a:", "10%\r"), ("b:", "x\n"), ("a:", "20%\r")], ["b:x", "a:20%"]),
        ([("a:", "\r1"), ("b:", "\r5%"), ("a:", "0%\n")], ["a:10%", "b:5%"]),
        ([("a:", "one "), ("b:", "x\n"), ("a:", "line\n")], ["b:x", "a:one line"]),
        ([("a:", "line\r"), ("b:", "x\n"), ("a:", "\n")], ["b:x", "a:line"]),
        ([("", "loading"), ("", OURS), ("", "done\n")], ["loading", "INFO news", "done"]),
    ],
)
def test_a_bar_stays_in_the_last_row_and_no_text_is_lost(tmp_path, writes, rows):
    with open(tmp_path / "shown", "wb") as file:
        writers = {prefix: TerminalWriter(file.fileno(), prefix.encode()) for prefix, _ in writes}
        for prefix, text in writes:
            writers[prefix].write(text.encode())
        shown = (tmp_path / "shown").read_bytes()
        for writer in writers.values():
            writer.close()
    assert rows_of(shown) == rows


def test_the_prompt_of_pdb_and_the_echo_of_each_key_appear_at_once(tmp_path):
    with open(tmp_path / "shown", "wb") as file:
        writer = TerminalWriter(file.fileno(), b"a:")
        writer.write(b"-> step()\r\n(Pdb) ")
        assert rows_of((tmp_path / "shown").read_bytes()) == ["a:-> step()", "a:(Pdb)"]
        writer.write(b"p")
        assert rows_of((tmp_path / "shown").read_bytes()) == ["a:-> step()", "a:(Pdb) p"]
        writer.close()


def test_a_worker_is_told_the_width_that_its_prefix_leaves(tmp_path):
    says = "import os\nprint(os.get_terminal_size().columns, os.environ['COLUMNS'])"
    ours, theirs = os.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 24, 100, 0, 0))
    command = [sys.executable, "-m", "everstep.cli", "run", "--no-standby", "--replica-groups", "2"]
    variables = os.environ | {"COLUMNS": "100", "TMPDIR": str(tmp_path)}
    with open(ours, "rb") as terminal, open(theirs, "wb") as output:
        command.append(script(tmp_path, says))
        subprocess.run(command, stdout=output, env=variables, timeout=60, check=True)
        assert terminal.readline().endswith(b"]:90 90\r\n")
