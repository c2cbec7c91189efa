"""In a real browser, both modes show each failure, stop and rollback, as the commands do."""

import asyncio
import base64
import re

import pytest

from everstep.link.operate import job_report, job_status
from everstep.link.subscribe import target
from tests.launcher.reports.unattended_job import everstep
from tests.lighthouse.dashboard import give_order, in_browser
from tests.lighthouse.server import get, lighthouse
from tests.memory.tiny_jobs import DEADLINE_S, TinyJob, joining
from tests.support.kit.agents import script, start_agent
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extra

LAST_CURVE = "[...document.querySelectorAll('.curve')].at(-1).getAttribute('d')"


async def until(condition):
    await asyncio.to_thread(wait_until, condition, DEADLINE_S, every_s=0.2)


class Views:
    """The page, the commands and the metrics of the job `default`."""

    def __init__(self, page, running, spawn, folder):
        self._page, self._running, self._spawn, self._folder = page, running, spawn, folder
        self.target = target(lighthouse=running.address)

    async def open(self):
        await self._page.go(f"{self._running.url}/jobs/default")

    async def command(self, *words):
        naming = ("--lighthouse", self._running.url)
        return await asyncio.to_thread(everstep, self._spawn, self._folder, *words, *naming)

    async def show(self, name, tone, *words):
        """Wait for these words on the page, and find them in `everstep why` too."""
        text = await self._page.read_until(*words)
        (self._folder / f"{name}.png").write_bytes(await self._page.look(height=1300))
        assert await self._page.evaluate("document.querySelector('h1').className") == tone
        why = await self.command("why")
        assert all(word in why for word in words), why
        return text

    async def has(self, selector):
        return await self._page.evaluate(f"document.querySelector({selector!r}) !== null")

    def metric(self, name, label=""):
        text = get(f"{self._running.url}/metrics")[1]
        return float(re.search(rf"^everstep_{name}{{.*{label}.*}} (.*)", text, re.MULTILINE)[1])


# Rank 0 runs the code in the file "order" once. The ranks wait in their setup while "hold" exists.
IN_MEMORY = """
    dist.init_process_group("gloo")
    if Path("broken").exists():
        dist.barrier()
        if RANK == 0:
            Path("broken").unlink()
            raise OSError("no data")
    until(lambda: not Path("hold").exists())
    t = Tiny(directory="kept", every_steps=100_000)
    for step in t.memory.steps(10**6):
        t.train_at_once()
        loss = 1 + 30 / (step + 10) + 0 * t.model.weight.sum().item()
        t.memory.metrics(loss=torch.nan if Path("spoiled").exists() else loss)
        if RANK == 0 and Path("order").exists():
            code = Path("order").read_text()
            Path("order").unlink()
            exec(code)
        time.sleep(0.1)
"""


def test_two_nodes_and_a_spare_from_a_failed_setup_to_a_stop(spawn, tmp_path):
    async def look(page):
        views = Views(page, running, spawn, tmp_path)
        await views.open()
        await views.show("setup", "busy", "RESTARTING", "OSError: no data", "1 spare left")
        assert await views.has(".lanes .waiting")
        assert not await views.has(".lanes .training")
        assert views.metric("training_share") == 0
        (tmp_path / "hold").unlink()
        await page.read_until("RUNNING", "usually")
        assert await views.has(".lanes .training")

        report = await asyncio.to_thread(job_report, views.target)
        await page.go("data:text/html;base64," + base64.b64encode(report.encode()).decode())
        text = await page.read_until("SNAPSHOT: RUNNING", "this page does not update")
        (tmp_path / "snapshot.png").write_bytes(await page.look(height=1300))
        assert " ago" not in text
        assert not await views.has("main .good")
        await views.open()

        await page.read_until("RUNNING", "usually")
        # A stall in the first steps is reported only after a minute.
        await until(lambda: job_status(views.target)["summary"]["step"] > 30)
        give_order(tmp_path, "t.halt()")
        await views.show("stalled", "bad", "STALLED", "the job stalled", "s to stalls")
        (tmp_path / "halt").unlink()
        await page.read_until("(rank 0 hangs at ", "and continued")
        assert "s to stalls" in await views.command("status")
        assert (await page.evaluate(LAST_CURVE)).count("M") > 1

        (tmp_path / "spoiled").touch()
        await views.show("mean", "bad", "DEGRADED: the loss is not finite", "weights were finite")
        assert views.metric("condition", "loss-not-finite") == 1
        assert views.metric("failures_total") == 1
        (tmp_path / "spoiled").unlink()
        await page.read_until("loss 1.")
        await until(lambda: not views.metric("condition", "loss-not-finite"))

        give_order(tmp_path, "t.model.weight.data.fill_(torch.nan)")
        await page.read_until("Diverged: at step ", "back after", "loss 1.")
        await until(lambda: not views.metric("degraded"))

        (tmp_path / "in step").touch()
        give_order(tmp_path, "until(lambda: not Path('in step').exists())")
        await until(lambda: not (tmp_path / "order").exists())
        await views.command("stop")
        text = await views.show("stopping", "busy", "STOPPING", "and to save a checkpoint")
        assert "steps/s usually" not in text
        (tmp_path / "in step").unlink()
        await page.read_until("STOPPED")

    (tmp_path / "broken").touch()
    (tmp_path / "hold").touch()
    with lighthouse() as running:
        options = f"--nnodes 2 --max-restarts 3 --no-standby {joining(running)} --node-name gpu0"
        nodes = [TinyJob(spawn, tmp_path, IN_MEMORY, options=f"{options}{it}") for it in range(3)]
        in_browser(tmp_path, look)
        for node in nodes:
            node.agent.wait()


# The files in the script's folder say what goes wrong.
GROUPS = """
import os, pathlib, time
import torch
import everstep as es
from tests.support.kit.loop import wrap

os.chdir(pathlib.Path(__file__).parent)
group, exists = os.environ["REPLICA_GROUP_ID"][-1], os.path.exists
if exists(f"no data {group}"):
    os.unlink(f"no data {group}")
    raise OSError("the second error")
with es.Manager() as manager:
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    es.Checkpointer(manager, "checkpoints", keep_every=20)
    growth = 1.0
    for step in manager.steps(1_000_000):
        while exists("hold"):
            time.sleep(0.05)
        if exists(f"break {group}"):
            os.rename(f"break {group}", f"no data {group}")
            raise ValueError("the root cause")
        optimizer.zero_grad()
        (model(torch.ones(2, 4)).square().mean() * (torch.nan if exists("abort") else 1)).backward()
        optimizer.step()
        growth = growth * 1.5 if exists("explode") else 1.0
        manager.metrics(loss=torch.nan if exists("nan") else growth + 30 / (step + 10))
        time.sleep(0.1)
"""


def test_replica_groups_fail_twice_explode_go_back_and_abort_every_step(spawn, tmp_path):
    async def look(page):
        views = Views(page, running, spawn, tmp_path)
        await views.open()
        await views.show("first step", "busy", "STARTING", "have not finished their first step")
        assert not await views.has(".lanes .training")
        (tmp_path / "hold").unlink()
        await page.read_until("TRAINING", "stored checkpoint")

        (tmp_path / "break 1").touch()
        await page.read_until("the root cause", "the second error", "back after", "2 of 2")
        assert views.metric("failures_total") == 2
        await page.evaluate("[...document.querySelectorAll('.incidents button')].at(-1).click()")
        await page.read_until('raise ValueError("the root cause")')
        await page.press("close")

        (tmp_path / "explode").touch()
        await page.read_until("Loss, on a logarithmic scale")
        axis = "document.querySelectorAll('.y-axis')[1].innerText"
        assert float((await page.evaluate(axis)).split()[0]) < 30
        (tmp_path / "nan").touch()
        await views.show("nan", "bad", "the loss is not finite", "NaN or infinite since step")
        for name in ("explode", "nan"):
            (tmp_path / name).unlink()

        await until(lambda: not views.metric("condition", "loss-not-finite"))
        points = await page.evaluate("[latest.history.length, latest.losses.length]")
        (tmp_path / "hold").touch()
        await views.command("rollback", "20")
        text = await views.show("rollback", "busy", "RESTARTING", "rolled the job back to step 20")
        assert "groups training" not in text
        assert views.metric("training_share") == 0
        (tmp_path / "hold").unlink()
        await page.read_until("s to the restart", "s to repeated steps", "TRAINING", "a rollback")
        (tmp_path / "back.png").write_bytes(await page.look(height=1400, dark=True))
        later = await page.evaluate("[latest.history.length, latest.losses.length]")
        assert all(now >= before for now, before in zip(later, points, strict=True))
        assert views.metric("failures_total") == 2

        # The page notes each headline, since some last only for a moment.
        await page.evaluate("""seen = new Set(); new MutationObserver(() =>
            seen.add(document.querySelector('h1').innerText)
        ).observe(main, {subtree: true, characterData: true, childList: true})""")
        (tmp_path / "abort").touch()
        await page.read_until("DEGRADED", "every step aborts", "have aborted in a row")
        text = await views.show("failed", "bad", "FAILED", "CannotTrain: the job cannot complete")
        assert "intentionally" not in text
        assert text.count("skipped at step") == 1
        assert not any("STOPPING" in it for it in await page.evaluate("[...seen]"))

    (tmp_path / "hold").touch()
    with lighthouse() as running:
        options = f"{joining(running)} --replica-groups 2 --num-replica-groups 2 --max-restarts 3 --no-standby".split()
        path = script(tmp_path, GROUPS, "train.py")
        agent = start_agent(spawn, tmp_path, *options, path, EVERSTEP_MAX_SKIPS="1000")
        in_browser(tmp_path, look)
        assert agent.wait() == 93
