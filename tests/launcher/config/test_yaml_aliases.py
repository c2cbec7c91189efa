"""Anchors, aliases and merge keys in the files of `--config` and `--ft-cfg-path`."""

from pathlib import Path

import pytest
import yaml

from everstep.errors import ConfigError
from everstep.launcher.config.option_files import config_file, ft_file

TABLES = """
a: &a {safety_factor: 2, kill_after: 3}
b: &b {safety_factor: 4, stopped_timeout: 5}
c: &c {<<: *a, kill_after: 6}
"""


def written(text: str, folder: Path) -> str:
    (folder / "job.yaml").write_text(text)
    return str(folder / "job.yaml")


@pytest.mark.parametrize(
    "section",
    ["<<: *a", "<<: [*a, *b]", "<<: [*b, *c]", "safety_factor: 9\n  <<: *c"],
)
def test_merge_keys_mean_what_they_do_in_pyyaml(section, tmp_path, caplog):
    text = f"{TABLES}fault_tolerance:\n  {section}\n"
    expected = yaml.safe_load(text)["fault_tolerance"]
    found = ft_file(written(text, tmp_path), may_lack_section=False)
    assert found == {f"ft_{key}": str(value) for key, value in expected.items()}
    assert not caplog.messages


def test_merged_values_of_a_config_file_stay_text(tmp_path):
    text = "<<:\n  nnodes: 1:4\n  role: a\nrole: no\n"
    assert config_file(written(text, tmp_path)) == {"nnodes": "1:4", "role": "no"}


@pytest.mark.parametrize(
    ("section", "error"), [("{<<: base}", "must name a table"), ("&a {<<: *a}", "recursive")]
)
def test_a_merge_of_no_other_table_is_refused(section, error, tmp_path):
    with pytest.raises(ConfigError, match=error):
        ft_file(written(f"fault_tolerance: {section}", tmp_path), may_lack_section=False)


@pytest.mark.parametrize("level", ["[*LOWER, *LOWER]", "{<<: [*LOWER, *LOWER]}"])
def test_forty_nested_aliases_are_refused_without_being_expanded(level, tmp_path):
    lines = [f"a{n + 1}: &a{n + 1} {level.replace('LOWER', f'a{n}')}" for n in range(40)]
    text = "\n".join(["a0: &a0 {x: 1}", *lines])
    with pytest.raises(ConfigError, match="expand to more than 1,000,000 values"):
        ft_file(written(text, tmp_path), may_lack_section=False)
