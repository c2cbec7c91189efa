"""`everstep config show` reads what `everstep run` would read."""

import json

from everstep.launcher.config import options


def test_in_a_worker_the_variables_of_its_job_are_not_shown_as_settings(capsys):
    of_the_job = {"TORCHELASTIC_RUN_ID": "outer", "PET_NNODES": "7"}
    options.show(["--json", "train.py"], of_the_job)
    inside = json.loads(capsys.readouterr().out)
    options.show(["--json", "train.py"], {})
    assert inside == json.loads(capsys.readouterr().out)
