"""`--stored-steps-file` tells a batch script whether a run has stored anything new."""

from tests.memory.test_directory import script


def test_the_file_lists_only_the_checkpoints_that_this_run_has_added(job, tmp_path):
    def stored_by(source, name, code):
        job(source, options=f"--stored-steps-file {tmp_path / name}").wait(code)
        return (tmp_path / name).read_text().split() if (tmp_path / name).exists() else None

    assert stored_by(script("if step == 4: die()"), "first", 1) == ["4"]
    # This run loads step 4, and has nothing newer when it ends.
    assert stored_by(script("die()"), "second", 1) == []
    assert stored_by(script(directory=None), "third", 0) is None
