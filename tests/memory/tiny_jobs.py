"""Runs inline scripts that train tiny.py's model.

`python -m tests.memory.tiny_jobs` is an agent whose storage a test controls. Opening a part's file
blocks while the file "slow" exists, and fails while "full" does.
"""

import errno
import os
import re
import sys
import textwrap
import time
from pathlib import Path

from everstep.link.operate import ask
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.storage.directory import Directory
from everstep.storage.stored_checkpoint import State
from tests.support.kit import agents
from tests.support.waiting import wait_until

DEADLINE_S = 240.0


class TinyJob:
    def __init__(self, spawn, folder, source, *arguments, options="", prefix=()):
        self.folder = folder
        head = f"import sys\nfrom tests.memory.tiny import *\nos.chdir({str(folder)!r})\n"
        name = f"script{len(list(folder.glob('script*.py')))}.py"
        script = agents.script(folder, head + textwrap.dedent(source), name)
        paths = filter(None, [os.environ.get("PYTHONPATH"), str(agents.ROOT)])
        variables = agents.QUIET | {"PYTHONPATH": os.pathsep.join(paths), "TMPDIR": str(folder)}
        words = ["-m", __name__, *options.split(), script, *arguments]
        self.agent = spawn([*prefix, *words], env=variables)

    @property
    def log(self):
        return agents.stderr_of(self.agent)

    @property
    def steps(self):
        return list(map(int, self.said("ran")))

    def said(self, word):
        return re.findall(rf"{word} (.*)", self.agent.stdout_path.read_text())

    def wait(self, code=0):
        assert self.agent.wait(DEADLINE_S) == code, self.agent.output()
        return self

    def until(self, condition):
        wait_until(lambda: condition() or not self.agent.is_alive(), DEADLINE_S)
        assert condition(), self.agent.output()
        return self

    def until_halted(self, name="halt"):
        file = self.folder / name
        return self.until(lambda: file.exists() and file.read_text())

    def until_logged(self, text):
        return self.until(lambda: text in self.log)


def joining(lighthouse):
    return f"--lighthouse {lighthouse.url} --rdzv-id default"


def order(lighthouse, request):
    return ask(LinkTarget(url=lighthouse.url, credentials=Credentials(job_id="default")), request)


def folders(directory):
    """Return the names of the checkpoints up to their steps, each with its state unless complete."""
    return sorted(
        it.folder.partition("-g")[0] + ("" if it.state is State.COMPLETE else f" {it.state.value}")
        for it in Directory(str(directory)).listing().checkpoints
    )


def _fail_like_storage(event, arguments):
    is_part = event == "open" and re.search(r"step-.*\.bin$", str(arguments[0]))
    if is_part and arguments[2] & os.O_CREAT:
        folder = Path(os.environ["TMPDIR"])
        while (folder / "slow").exists():
            time.sleep(0.005)
        if (folder / "full").exists():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


if __name__ == "__main__":
    sys.addaudithook(_fail_like_storage)
    sys.exit(agents.main())
