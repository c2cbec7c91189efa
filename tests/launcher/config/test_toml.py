"""A configuration file may be in TOML."""

from pathlib import Path

import pytest

import everstep as es
from everstep.launcher.config import options
from everstep.launcher.config.settings import settings_of

TOML = """
nnodes = "1:1"
max-restarts = 2
standalone = true
training_script = "{script}"
training_script_args = ["--lr", 3e-4]
[rdzv_conf]
join_timeout = 300
[fault_tolerance]
kill_after = 5
suspect_share = 0.4
rank_section_timeouts = {{step = 30}}
"""


def test_a_toml_file_with_all_its_tables_reaches_the_settings(tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text(TOML.format(script=__file__))
    settings = settings_of(["--config", str(tmp_path / "job.toml")], {})
    assert (settings.options.max_restarts, settings.options.script_args) == (2, ("--lr", "3e-4"))
    assert settings.options.rdzv_conf == {"join_timeout": "300"}
    assert (settings.monitor.kill_after_s, settings.monitor.hang.soft_share) == (5.0, 0.4)
    assert settings.monitor.hang.limits.given == {"step": 30.0}


@pytest.mark.parametrize(
    "line", [b"nnodes: 2", b"nnodes\xc2\xa0= 2", b"log-dir = '\xe9'", "nnodes = 2".encode("utf-16")]
)
def test_a_line_that_is_not_toml_in_utf_8_is_named(tmp_path: Path, line: bytes) -> None:
    (tmp_path / "job.toml").write_bytes(b"max-restarts = 2\n" + line + b"\n")
    with pytest.raises(es.ConfigError, match=r"job\.toml .*line 2"):
        options.read(["--config", str(tmp_path / "job.toml")], {})
