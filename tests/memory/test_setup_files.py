"""A resume puts back the files that the script's setup overwrites and its loop writes."""

import pytest

from tests.support.kit.agents import script, start_agent


def test_a_restart_and_the_next_job_have_the_files_of_an_undisturbed_run(job, tmp_path):
    source = """
        import gzip, subprocess, tempfile
        stop = int(sys.argv[1])
        table = open("table", "w")
        print("step", file=table)
        Path("reopened").write_text("step ")
        Path("arguments").write_text(sys.argv[1])
        Path("request").write_text("")
        archive = gzip.open("rows.gz", "wt")
        best = Path(tempfile.mkdtemp(), "best.pt")
        torch.save(0, best)
        t = Tiny(directory="resume")
        for step in t.memory.steps(stop):
            t.train()
            print(step, file=table)
            print(step, file=archive, flush=True)
            for name in ("reopened", "appended"):
                with open(name, "a") as file:
                    file.write(f"{step} ")
            if step == 1:
                torch.save("trained", "new.pt")
                os.replace("new.pt", best)
                subprocess.run("echo stop > request", shell=True)
            if step == 4 and once("kill"): die()
        archive.close()
        say("best", torch.load(best))
        say("archive", *gzip.open("rows.gz", "rt").read().split())
    """
    first = job(source, "6", options="--max-restarts 1").wait()
    second = job(source, "8").wait()

    def words(name):
        return " ".join((tmp_path / name).read_text().split())

    assert words("table") == words("reopened") == "step 0 1 2 3 4 5 6 7"
    assert first.said("best") == second.said("best") == ["trained"]
    assert "table, so the resume puts back what the loop had written" in second.log
    # The other files are as they would be without Everstep.
    assert (words("arguments"), words("request")) == ("8", "")
    assert words("appended") == "0 1 2 3 4 4 5 6 7"
    assert second.said("archive") == ["6 7"]


def test_a_large_copy_stays_in_the_directory_while_a_checkpoint_needs_it(job, everstep, tmp_path):
    source = """
        LARGE = 17 << 20
        Path("best").write_bytes(b"")
        Path("growing").write_bytes(b"g" * LARGE)
        t = Tiny(directory="resume", keep_every=4)
        for step in t.memory.steps(int(sys.argv[1])):
            say("begins", step, *set(Path("best").read_bytes()[::4096]), os.path.getsize("growing") - LARGE)
            t.train()
            if step % 2 == 0:
                Path("best").write_bytes(bytes([step]) * LARGE)
            with open("growing", "ab") as file:
                file.write(b"+")
    """
    job(source, "11").wait()

    # These are "growing", and "best" as of the stored steps 4, 8, 10 and 11.
    assert len(list(tmp_path.glob("resume/.files/*"))) == 5
    assert all(it.stat().st_size < 1 << 20 for it in tmp_path.glob("resume/step-*/*"))
    everstep("rollback", "4", "--folder", tmp_path / "resume")
    assert job(source, "5").wait().said("begins") == ["4 2 4"]


# In a new interpreter, Everstep imports some of its own modules only with torch.
@pytest.mark.cold
@pytest.mark.parametrize(
    "line",
    [
        "import everstep",
        # The worker has imported the first of these modules, and not the second.
        pytest.param("from everstep.errors import *", marks=pytest.mark.soak(release=True)),
        pytest.param("from everstep.integrations import *", marks=pytest.mark.soak(release=True)),
    ],
)
def test_only_a_script_that_imports_everstep_gets_an_audit_hook(spawn, tmp_path, line):
    source = (
        "import sys, torch\n"
        "sys.addaudithook(lambda event, _: event == 'sys.addaudithook' and print('hook'))\n"
        "import torch.optim\n"
        "torch.optim.SGD([torch.zeros(1)]).step()\n"
        "print('import')\n"
        f"{line}\n"
        "print('again')\n"
        "import everstep\n"
    )
    agent = start_agent(spawn, tmp_path, script(tmp_path, source), as_typed=True)

    assert agent.wait() == 0
    assert agent.stdout_path.read_text().split() == ["import", "hook", "again"]


def test_a_resume_writes_through_no_link_and_into_no_backup(job, tmp_path):
    source = """
        import shutil
        def point_at(target):
            os.symlink(target, "new")
            os.replace("new", "latest")
        def replace(name, text):
            Path("new").write_text(text)
            os.replace("new", name)
        point_at("base")
        replace("last", "untrained")
        Path("first").unlink(missing_ok=True)
        os.link("last", "first")
        if Path("best").exists():
            shutil.copy("best", "backup/best")
        else:
            Path("best").write_text("untrained")
        t = Tiny()
        for step in t.memory.steps(6):
            t.train()
            Path(f"step{step}").write_text("trained")
            point_at(f"step{step}")
            replace("last", "trained")
            Path("best").write_text(f"step {step}")
            if step == 4 and once("kill"): die()
    """
    (tmp_path / "base").write_text("pretrained")
    (tmp_path / "backup").mkdir()
    job(source, options="--max-restarts 1").wait()

    texts = [(tmp_path / it).read_text() for it in ("base", "first", "backup/best")]
    assert texts == ["pretrained", "untrained", "step 4"]


def test_a_log_that_the_loop_reopens_needs_no_search_of_all_objects(job, tmp_path):
    source = """
        events = set()
        log = open("log.csv", "w")
        t = Tiny(ignore=["events"])
        for step in t.memory.steps(4):
            if step == 0:
                sys.addaudithook(lambda event, _: events.add(event))
            log.close()
            log = open("log.csv", "a")
            print(step, file=log)
            t.train()
        say("searched", "gc.get_objects" in events)
    """

    assert job(source).wait().said("searched") == ["False"]
