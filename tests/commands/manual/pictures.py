"""Takes the manual's pictures from running jobs: `python -m tests.commands.manual.pictures`.

It needs root, chromium and tmux.
"""

import argparse
import asyncio
import html
import re
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.commands.manual.reader import DEADLINE_S, LOOK_S, ROOT, Reader
from tests.support.browser import Page, browser
from tests.support.tmux import tmux
from tests.support.waiting import wait_until

IMAGES = ROOT / "docs/images"
COLUMNS = 124
ROWS = 24
# These are the styles of the terminal's escape codes. Any other code resets the style.
STYLES = {
    "1": "font-weight:bold",
    "2": "opacity:.6",
    "31": "color:#f66",
    "32": "color:#6c6",
    "33": "color:#eb4",
}

# In this job, group 1 fails once and rejoins. The job has its own host name and mounts, so that the
# pictures show no name or path of the machine that takes them.
JOB = """
<!-- file: train.py -->
```python
import time
from pathlib import Path

import torch

import everstep as es


def read_batch(rank, step):
    time.sleep(0.2)
    if rank == 1 and step >= 150 and not Path("failed").exists():
        Path("failed").touch()
        raise OSError(5, "Input/output error")
    x = torch.randn(64, 16)
    return x, x.sum(1, keepdim=True)


with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, torch.nn.Linear(16, 1))
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.004))
    es.Checkpointer(manager, "checkpoints", every_steps=100)
    for step in manager.steps(20_000):
        x, y = read_batch(manager.rank, step)
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        manager.metrics(loss=loss)
        print(f"step {step} done")
```
<!-- file: start.sh -->
```sh
hostname node1
echo "127.0.0.1 localhost node1" > hosts
mount --bind hosts /etc/hosts
mount --bind . /mnt
mount --bind "$TMPDIR" /var/tmp
cd /mnt
TMPDIR=/var/tmp exec everstep run --replica-groups auto --nproc-per-node 3 --rdzv-id night train.py
```
<!-- run: background=job -->
```console
$ unshare --uts --mount sh -e start.sh
```
<!-- wait: job "step 330 done" -->
```console
$ everstep page
```
"""


def dashboard(directory: Path) -> None:
    (directory / "job.md").write_text(JOB)
    reader = Reader(directory / "job.md", directory)
    with reader.following():
        (url,) = re.findall(r"^http\S+", reader.terminals[-1].log.read_text(), re.MULTILINE)
        asyncio.run(_photograph(url, _top(directory), directory))


def _top(directory: Path) -> str:
    """Return the screen of `everstep top`, with its escape codes."""
    command = f"TMPDIR={directory / 'tmp'} {sys.executable} -m everstep top"
    with tmux(directory) as terminal:
        terminal("resize-window", "-x", str(COLUMNS), "-y", str(ROWS))
        terminal("send-keys", command, "Enter")
        wait_until(lambda: "TRAINING" in terminal("capture-pane", "-p"), DEADLINE_S, every_s=LOOK_S)
        return terminal("capture-pane", "-p", "-e").rstrip()


def _as_html(screen: str) -> str:
    plain, *rest = re.split(r"\x1b\[([\d;]*)m", html.escape(screen))
    parts = [plain]
    style = ""
    for codes, text in zip(rest[::2], rest[1::2], strict=True):
        for code in codes.split(";"):
            style = f"{style}{STYLES[code]};" if code in STYLES else ""
        parts.append(f'<span style="{style}">{text}</span>')
    body = '<!doctype html><meta charset="utf-8"><body style="background:#181818;color:#ddd">'
    return f'{body}<pre style="font:14px/1.3 DejaVu Sans Mono">{"".join(parts)}</pre>'


async def _photograph(url: str, screen: str, directory: Path) -> None:
    async with browser(directory / "profile") as page:
        await page.go(url)
        await page.read_until("TRAINING", "3 of 3", "Input/output error")
        await _save(page, "dashboard.png", width=1200)
        await page.press("details")
        shown = await page.read_until("Traceback") + screen
        assert str(directory) not in shown, shown
        assert str(ROOT) not in shown, shown
        (IMAGES / "failure.png").write_bytes(await page.look(width=1200, height=700))
        top = directory / "top.html"
        top.write_text(_as_html(screen))
        await page.go(top.as_uri())
        await page.read_until("TRAINING")
        await _save(page, "top.png", width=1080)


async def _save(page: Page, name: str, width: int) -> None:
    """Save the whole page. Its height is known only once it is laid out for this width."""
    await page.look(width=width, height=100)
    height = await page.evaluate("document.documentElement.scrollHeight")
    (IMAGES / name).write_bytes(await page.look(width=width, height=height))


def live_recovery(directory: Path) -> None:
    example = ROOT / "examples/live_recovery"
    reader = Reader(example / "README.md", directory)
    try:
        reader.follow()
    finally:
        print(reader.transcript())
    shutil.copy(directory / "home/step_times.png", example)


def main() -> None:
    subjects = {"dashboard": dashboard, "live-recovery": live_recovery}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=subjects)
    only = parser.parse_args().only
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for name in [only] if only else subjects:
        with tempfile.TemporaryDirectory() as directory:
            subjects[name](Path(directory))


if __name__ == "__main__":
    main()
