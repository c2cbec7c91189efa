"""In a real browser, the dashboard shows what happens to a real job whose groups fail."""

import asyncio
import base64
import os
import re
import shutil
import signal
from pathlib import Path

import pytest

from everstep.core.messages import Heartbeat, Switch
from everstep.core.rendezvous.node_messages import ExcludeNode, NodeSpec
from everstep.lighthouse.app import Lighthouse
from everstep.link.node import NodeClient
from everstep.link.operate import job_report, job_status
from everstep.link.subscribe import target
from everstep.link.websocket.auth import Credentials, http_key
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import LighthouseSettings
from tests.commands.loop_progress import IN_EPOCH_3, job_that_reports
from tests.launcher.reports.unattended_job import everstep
from tests.launcher.workers.plain_scripts import ONE_PROCESS, line_of
from tests.lighthouse.dashboard import give_order, in_browser
from tests.lighthouse.server import expect, lighthouse
from tests.link.parties import TOKEN, Member
from tests.memory.tiny_jobs import TinyJob, joining
from tests.support.browser import Page
from tests.support.kit.agents import script, start_agent
from tests.support.kit.restarting_job import RestartingJob
from tests.support.processes import Spawner

pytestmark = pytest.mark.extra

TRAIN = """
import os, pathlib, sys, time
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

group, folder = os.environ["REPLICA_GROUP_ID"], pathlib.Path(sys.argv[1])
(folder / f"pid {group}").write_text(str(os.getpid()))
with es.Manager() as manager:
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(manager, net)
    for _ in manager.steps(1_000_000):
        if (folder / f"break {group}").exists():
            raise ValueError("<b>corrupt</b> record 1234")
        make_step(model, optimizer, torch.ones(2, 4))
        manager.metrics(loss=0.125)
        time.sleep(0.01)
"""


def of_job(running: Lighthouse) -> LinkTarget:
    return LinkTarget(url=running.url, credentials=Credentials(job_id="night run"))


async def show_report(page: Page, running: Lighthouse) -> None:
    """It needs no lighthouse."""
    text = await asyncio.to_thread(job_report, of_job(running))
    await page.go("data:text/html;base64," + base64.b64encode(text.encode()).decode())
    await page.read_until("1 of 2", "Group g-1: failed", "as of")
    await page.press("details")
    await page.read_until('raise ValueError("<b>corrupt</b> record 1234")')


async def read_axes(page: Page) -> None:
    await page.read_until("Speed in steps/", "a failure")
    levels = await page.evaluate("document.querySelector('.y-axis').innerText")
    assert float(levels.split()[0]) > float(levels.split()[-1]) == 0
    axes = await page.evaluate(
        "[...document.querySelectorAll('.x-axis')].map(it => [it.innerText, it.offsetLeft, it.offsetWidth])"
    )
    # The timeline, the speed and the loss have one time axis.
    assert axes == [axes[0]] * 3
    assert ":" in axes[0][0]


def test_the_dashboard_alone_says_why_a_group_does_not_train(
    tmp_path: Path, spawn: Spawner
) -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as running:
        where = [
            "--lighthouse",
            running.url,
            "--rdzv-id",
            "night run",
            "--replica-groups",
            "2",
            "--max-restarts",
            "3",
        ]
        where += ["--replica-group-id", "g"]
        agent = start_agent(
            spawn, tmp_path, *where, script(tmp_path, TRAIN, "train.py"), str(tmp_path)
        )

        async def look(page: Page) -> None:
            await page.go(f"{running.url}/")
            await page.read_until("night run")
            await page.go(f"{running.url}/jobs/night%20run")
            await page.read_until(
                "TRAINING", "2 of 2", "No group has failed since", "loss 0.125", "goodput"
            )
            await page.read_until("of 1,000,000", "done in", f"train.py {tmp_path}, started")
            await page.read_until("train.py job night run")
            assert await page.evaluate("document.title") == "2/2 · train.py"
            await page.press("log")
            await page.read_until("Group g-0: recent output", "rank 0 of group g-0 on")
            await page.press("close")
            os.kill(int((tmp_path / "pid g-1").read_text()), signal.SIGKILL)
            text = await page.read_until("group g-1 failed", "back after", "2 of 2", "1/3")
            (incident,) = [
                incident["text"] for incident in job_status(of_job(running))["summary"]["incidents"]
            ]
            assert incident in text
            assert "signal 9" in incident
            shown = await page.evaluate(
                "[...document.querySelectorAll('.lanes svg')].map(s => s.querySelector('.absent') !== null)"
            )
            assert shown == [False, True]  # the timeline's
            (tmp_path / "break g-1").touch()
            text = await page.read_until("1 of 2", "Group g-1: failed", "will not restart it")
            # If the group has made ten steps since the kill, that restart no longer counts.
            assert re.search(r"restart it \((3 of 3 restarts|3 attempts in a row)", text)
            # read as text, not as HTML
            assert "ValueError: <b>corrupt</b> record 1234, train.py:14" in text
            assert "others went on after" in text
            assert "DEGRADED: 1 of 2 groups" in text
            assert await page.evaluate("document.querySelector('h1').className") == "busy"  # amber
            assert f"--lighthouse {running.address} --rdzv-id 'night run'" in text
            assert f"train.py {tmp_path}" in text.partition("Next:")[2]
            await read_axes(page)
            for number, width in enumerate((360, 800, 1200)):
                (tmp_path / f"{width}.png").write_bytes(
                    await page.look(width=width, height=1100, dark=number == 1)
                )
            await page.press("details")
            await page.read_until(
                "Traceback (most recent call last)",
                'raise ValueError("<b>corrupt</b> record 1234")',
            )
            await page.press("close")
            await show_report(page, running)
            await page.go(f"{running.url}/jobs/night%20run")
            await page.read_until("1 of 2")
            (tmp_path / "break g-1").unlink()
            await page.press("restart")
            await page.read_until("Restart group g-1?")
            await page.press("restart")
            await page.read_until("restarting now", "2 of 2")
            await page.press("close")
            await page.press("stop the job")
            await page.read_until("Stop the job after the current step?")
            await page.press("stop")
            await page.read_until("STOPPED")
            await page.press("close")
            await page.press("details")
            await page.read_until("Traceback (most recent call last)")
            await page.go(f"{running.url}/")
            text = await page.read_until("STOPPED", "train.py")
            assert re.search(r"\d+\.\d%\s+[\d.]+ (s|min)", text)  # its goodput, and the time lost
            (tmp_path / "jobs.png").write_bytes(await page.look())

        in_browser(tmp_path, look)
        agent.wait()


def test_the_dashboard_shows_where_a_plain_script_hangs(tmp_path: Path, spawn: Spawner) -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as running:
        path = script(tmp_path, ONE_PROCESS, "train.py")
        where = ["--lighthouse", running.url, "--rdzv-id", "plain", "--no-standby"]
        agent = start_agent(spawn, tmp_path, *where, path)

        async def look(page: Page) -> None:
            await page.go(f"{running.url}/jobs/plain")
            line = line_of(ONE_PROCESS)
            await page.read_until(
                "STALLED", "step 30", f"rank 0 hangs at train.py:{line}", f"line {line} in forward"
            )
            (tmp_path / "plain.png").write_bytes(await page.look())
            await page.press("stop the job")
            await page.press("stop")
            await page.read_until("STOPPED")

        in_browser(tmp_path, look)
        assert agent.wait() == 0


def test_the_dashboard_shows_the_epoch_and_the_step(tmp_path: Path) -> None:
    with job_that_reports(Heartbeat(step=1540, last_step=5000, loop=IN_EPOCH_3)) as running:

        async def look(page: Page) -> None:
            await page.go(f"{running.url}/jobs/job")
            text = await page.read_until("epoch 3 (6 more to go)", "step 1,540 of 5,000")
            # The second one is in the group's row.
            assert text.count("1,540") == 2
            (tmp_path / "loop.png").write_bytes(await page.look())
            await page.go(f"{running.url}/")
            await page.read_until("1,540")

        in_browser(tmp_path, look)


def test_the_dashboard_asks_for_a_key_and_shows_buttons_to_operators_alone(tmp_path: Path) -> None:
    with lighthouse(token=TOKEN) as running, Member(running.url, "a", token=TOKEN) as member:
        expect(member, Switch)

        async def look(page: Page) -> None:
            await page.go(f"{running.url}/jobs/job")
            await page.read_until("This dashboard requires a key")
            for wrong in ("wrong", "100%", "abc…"):
                await page.go("about:blank")
                await page.go(f"{running.url}/jobs/job#key={wrong}")
                await page.read_until("This key is not valid for this lighthouse")
            address = f"{running.url}/jobs/job#key={http_key(TOKEN, 'read')}"
            await page.call("Input.insertText", text=address)
            await page.press("open")
            await page.read_until("1 of 1")
            await page.go(f"{running.url}/jobs/job#key=wrong")
            await page.read_until("This key is not valid for this lighthouse")
            # Only the part after "#" changes, so the browser does not load the page again.
            await page.go(address)
            assert "drain" not in await page.read_until("1 of 1")
            assert await page.evaluate("location.hash") == ""
            await page.go("about:blank")
            await page.go(f"{running.url}/jobs/job/#key={http_key(TOKEN, 'operate')}")
            await page.read_until("1 of 1", "drain", "stop the job")
            of_node = LinkTarget(
                url=running.url, credentials=Credentials(job_id="job", role="node", token=TOKEN)
            )
            with NodeClient(of_node, "b", NodeSpec(node_id="gpu07", nonce="n")) as node:
                node.report(ExcludeNode("`nvidia-smi` sees no GPU"))
                await page.read_until("Node gpu07: excluded", "nvidia-smi sees no GPU")
                await page.press("admit")
                await page.read_until("Let node gpu07 join again?")

        in_browser(tmp_path, look)


def test_the_dashboard_names_a_lost_node_and_counts_the_spares(
    spawn: Spawner, tmp_path: Path
) -> None:
    path = script(tmp_path, "import signal; print('up', flush=True); signal.pause()")
    with lighthouse() as running:
        options = ("--lighthouse", running.url, "--rdzv-id", "night", "--no-standby")
        first = start_agent(spawn, tmp_path, *options, "--node-name", "birch", path)
        first.expect_line("up")
        spare = start_agent(spawn, tmp_path, *options, path)

        async def look(page: Page) -> None:
            await page.go(f"{running.url}/jobs/night")
            await page.read_until("1 spare left", "No worker has failed")
            first.kill()
            await page.read_until("no spare left", "node birch was lost")

        in_browser(tmp_path, look)
        spare.kill(signal.SIGTERM)
        spare.wait()


def test_the_dashboard_follows_a_job_without_groups_through_the_loss_of_a_node(
    spawn: Spawner, tmp_path: Path
) -> None:
    async def look(page: Page) -> None:
        await page.go(f"{running.url}/jobs/run7")
        await page.read_until("RUNNING", "1 spare left", "checkpoint of step 5,", "goodput 100.0%")
        with job.held_in_setup(lambda: job.agents[1].kill(signal.SIGKILL)):
            text = await page.read_until("RESTARTING", "no spare left", "gpu01 was lost", "so far")
            assert "back after" not in text
            assert "groups training" not in text
            (tmp_path / "restarting.png").write_bytes(await page.look())
        await page.read_until("RUNNING", "back after", "to the script's setup", "usually")
        (tmp_path / "back.png").write_bytes(await page.look())

    with (
        Lighthouse.in_thread(LighthouseSettings(port=0)) as running,
        RestartingJob(spawn, tmp_path, running, "memory") as job,
    ):
        job.add_node("--nnodes=2")
        job.add_node("--nnodes=2")
        job.summary_when(lambda it: it["usual_steps_per_s"])
        job.add_node("--nnodes=2")
        in_browser(tmp_path, look)


# The script runs the code in the file "order" once. While the file "hold" exists, it waits between
# the save that finds NaN and the check that makes the job go back.
OBEDIENT = """
    t = Tiny(directory="kept", keep_every=20, keep=1)
    broken_steps = 0
    for step in t.memory.steps(10**6):
        t.train_at_once()
        loss = 1 + 30 / (step + 10) + 0 * t.model.weight.detach().sum()
        t.memory.metrics(loss=loss.item())
        broken_steps += int(loss.isnan())
        while broken_steps == 3 and Path("hold").exists():
            time.sleep(0.05)
        if Path("order").exists():
            code = Path("order").read_text()
            Path("order").unlink()
            exec(code)
        time.sleep(0.1)
"""


def test_the_loss_plot_marks_a_step_whose_data_was_skipped(spawn: Spawner, tmp_path: Path) -> None:
    source = """
        t = Tiny(max_skips=1)
        for _, batch in t.memory.enumerate(torch.utils.data.DataLoader(range(10**6))):
            while batch == 25 and not Path("go").exists():
                time.sleep(0.05)
            assert batch != 30
            t.train_at_once()
            t.memory.metrics(loss=1 + 30 / (batch + 10))
            time.sleep(0.1)
    """

    async def look(page: Page) -> None:
        await page.go(f"{running.url}/jobs/default")
        await page.read_until("loss 1.")
        (tmp_path / "go").touch()
        text = await page.read_until("skipped at step 31: samples 30", "skipped data")
        assert text.count("samples 30") == 1, text
        assert await page.evaluate("document.querySelector('path.mark.skip') !== null")

    with lighthouse() as running:
        run = TinyJob(spawn, tmp_path, source, options=f"--max-restarts 1 {joining(running)}")
        in_browser(tmp_path, look)
        run.agent.kill(signal.SIGTERM)
        run.wait(92)


def test_the_dashboard_of_a_job_that_fails_spikes_diverges_and_is_rolled_back(
    spawn: Spawner, tmp_path: Path
) -> None:
    async def look(page: Page) -> None:
        await page.go(f"{running.url}/jobs/default")
        await page.read_until("RUNNING", "stored checkpoint of step 20", "Stored steps: 20")
        give_order(tmp_path, "raise OSError('the first failure')")
        await page.read_until("the first failure", "back after")
        give_order(tmp_path, "die()")
        await page.read_until("SIGKILL")
        give_order(tmp_path, "t.memory.metrics(loss=1e12)")
        await page.read_until("Spikes: 1e+12 at step ", "a spike", "Stored steps: 20; 40; 60")
        (tmp_path / "hold").touch()
        give_order(tmp_path, "t.model.weight.data.fill_(torch.nan)")
        text = await page.read_until("the job has diverged", "Not finite: nan at step ", "is kept")
        assert "diverged" in await page.evaluate("document.title")
        assert "healthy" not in text
        assert await page.evaluate("document.querySelector('rect.gap') !== null")
        (tmp_path / "diverged.png").write_bytes(await page.look(height=1200))
        await page.look(width=360)
        (tmp_path / "hold").unlink()
        await page.read_until("RUNNING", "a worker failed: Diverged: at step ")

        await asyncio.to_thread(everstep, spawn, tmp_path, "rollback", "40", *naming)
        await page.read_until("RUNNING", "rolled the job back to step 40", "a rollback", "loss 1.")
        curve = "[...document.querySelectorAll('.chart')].at(-1).querySelector"
        assert (await page.evaluate(f"{curve}('.curve').getAttribute('d')")).count("M") >= 2
        assert float((await page.evaluate(f"{curve}('.y-axis').innerText")).split()[0]) < 10
        assert await page.evaluate("document.querySelector('.lanes .planned') !== null")
        (tmp_path / "back.png").write_bytes(await page.look(height=1200, dark=True))

        report = await asyncio.to_thread(job_report, target(lighthouse=running.address))
        for address in (
            None,
            "data:text/html;base64," + base64.b64encode(report.encode()).decode(),
        ):
            if address:
                await page.go(address)
                await page.read_until("as of")
            await page.evaluate(
                "[...document.querySelectorAll('.incidents button')].at(-1).click()"
            )
            await page.read_until("Traceback (most recent call last)", "the first failure")

    with lighthouse() as running:
        naming = ("--lighthouse", running.url)
        run = TinyJob(spawn, tmp_path, OBEDIENT, options=f"--max-restarts 3 {joining(running)}")
        in_browser(tmp_path, look)
        run.agent.kill(signal.SIGTERM)
        run.wait(92)


def test_a_double_click_sends_one_request(spawn: Spawner, tmp_path: Path) -> None:
    async def look(page: Page) -> None:
        await page.go(f"{running.url}/jobs/night")
        await page.read_until("STARTING")
        await page.evaluate("confirmThen('Restart?', 'restart', {job: 'night', group: ''})")
        await page.evaluate("b = dialog.querySelector('button'); b.click(); b.click()")
        await page.read_until("restarting now", "an operator restarted the workers")

    path = script(tmp_path, "import signal; print('up', flush=True); signal.pause()")
    with lighthouse() as running:
        options = ("--lighthouse", running.url, "--rdzv-id", "night", "--no-standby")
        agent = start_agent(spawn, tmp_path, *options, path)
        agent.expect_line("up")
        in_browser(tmp_path, look)
        night = target(lighthouse=running.address, job_id="night")
        assert job_status(night)["summary"]["incident_count"] == 1
        agent.kill(signal.SIGTERM)
        agent.wait()


def test_an_open_page_shows_each_ending_of_a_job_whose_lighthouse_ends_with_it(
    spawn: Spawner, tmp_path: Path
) -> None:
    endings = [
        ("STOPPED", lambda _: everstep(spawn, tmp_path, "stop")),
        ("STOPPED", lambda run: run.agent.kill(signal.SIGINT)),
        ("FINISHED", lambda _: give_order(tmp_path, "sys.exit()")),
        ("FAILED", lambda _: give_order(tmp_path, "raise OSError('the last failure')")),
        ("NO CONNECTION", lambda run: run.agent.kill(signal.SIGKILL)),
    ]

    async def look(page: Page) -> None:
        for headline, end in endings:
            shutil.rmtree(tmp_path / "kept", ignore_errors=True)
            run = TinyJob(spawn, tmp_path, OBEDIENT, options="--standalone --max-restarts 0")
            run.until(lambda run=run: run.steps)
            await page.go(everstep(spawn, tmp_path, "page", "--operate").strip())
            await page.read_until("RUNNING", "stop the job")
            end(run)
            run.agent.wait()
            is_lost = headline == "NO CONNECTION"
            text = await page.read_until(headline, "not answered" if is_lost else "has ended, and")
            assert "RUNNING" not in text
            assert (await page.evaluate("document.title")).startswith(headline.lower())
            if headline == "FAILED":
                await page.press("traceback")
                await page.read_until("Traceback (most recent call last)")
        assert await page.evaluate("document.querySelector('main .good')") is None
        await page.press("stop the job")
        await page.press("stop")
        await page.read_until("The lighthouse does not answer")

    in_browser(tmp_path, look)
