"""`--stored-steps-file` tells a batch script whether a run has stored anything new."""

SCRIPT = """
    t = Tiny(directory={directory!r})
    for step in t.memory.steps(12):
        t.train()
        if step == 4:
            die()
"""


def test_the_file_lists_only_the_checkpoints_that_this_run_has_added(job, tmp_path):
    def stored_by(name, directory):
        source = SCRIPT.format(directory=directory)
        job(source, options=f"--stored-steps-file {tmp_path / name}").wait(1)
        return (tmp_path / name).read_text().split() if (tmp_path / name).exists() else None

    assert stored_by("first", "kept") == ["4"]
    # This run loads step 4, and has nothing newer when it ends.
    assert stored_by("second", "kept") == []
    assert stored_by("third", None) is None
