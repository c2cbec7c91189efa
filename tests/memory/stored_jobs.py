"""A script with a directory for tiny_jobs.py, and jobs that leave checkpoints there."""

HALT = "if step == 4: t.halt()"


def script(body="pass", *, stop=12, setup="pass", **options):
    return f"""
        t = Tiny(**{ ({"directory": "kept"} | options)!r})
        {setup}
        for step in t.memory.steps({stop}):
            t.train()
            {body}
        t.finish()
    """


def failed_at(job, *steps, **how):
    """Run a job for each step, which fails for good after saving that step."""
    for step in steps:
        run = job(script(f"if step == {step}: die()"), **how).wait(1)
        assert f"saved step {step}; the same command resumes" in run.log
