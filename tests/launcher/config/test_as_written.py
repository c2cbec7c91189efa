"""What holds for one option of `everstep run` holds for every option of its kind."""

import re
from pathlib import Path

import pytest

from everstep.errors import ConfigError
from everstep.launcher.config import option_kinds as kinds
from everstep.launcher.config.option_declaration import Option
from everstep.launcher.config.option_table import OPTIONS
from everstep.launcher.config.options import ParsedOptions, read
from everstep.settings import spelling
from tests.launcher.config.typed import settings, values
from tests.support.editors import SAVED, WRAPPED

# For each kind a plain spelling, and another one that people use.
SPELLINGS: dict[spelling.Kind[object], tuple[str, str]] = {
    spelling.COUNT: ("2", "2"),
    spelling.FLAG: ("1", "True"),
    spelling.NUMBER: ("1.5", "1,5"),
    spelling.SECONDS: ("90", "1m30"),
    spelling.LIMIT: ("90", "1M30S"),
    spelling.WORD: ("gpu", "GPU"),
    spelling.BARE: ("node1", "node1"),
    spelling.ITEMS: ("a,b", "a, b"),
    spelling.PATH: ("/home/me/x", "~/x"),
    kinds.NODES: ("1:2", "1 : 2"),
    kinds.RANKS: ("0,1", "0, 1"),
    kinds.STREAMS: ("0:1,1:2", "0: 1, 1: 2"),
    kinds.SIGNAL: ("SIGTERM", "term"),
    kinds.SIGNALS: ("SIGTERM,SIGINT", "term, 2"),
    kinds.SECTIONS: ("a:0.5,b:90", "a: 0,5, b: 1m30"),
    kinds.SETTINGS: ("join_timeout=5", "Join-Timeout = 5"),
    kinds.LIGHTHOUSES: ("node1:1", "node1:1"),
    kinds.OPTIONAL_HOST: ("::1", "[::1]"),
}
# Names, commands and filters mean what is written.
AS_WRITTEN = (spelling.NAME, spelling.VERBATIM, kinds.HEALTH_CHECK, kinds.FILTERS)
# These name files that would be read.
FILES = ("config", "ft_cfg_path")

JOB = """\
# A job
nnodes: 1:4
restart-policy: min-healthy
no-standby: true
health-check: nvidia-smi -L | grep -q "GPU 7"
log-dir: null
rdzv-conf:
  join_timeout: 5m
preload:
  - numpy
training-script: train.py
training-script-args: --lr 3e-4
  --name 'run \u00e9'
"""
HANGS = """\
trainer:
  fault_tolerance:
    rank_heartbeat_timeout: null
    safety_factor: null
    rank_termination_signal: SIGTERM
    rank_section_timeouts:
      Step: 1m30
      save: ~
"""


def spellings_of(option: Option) -> tuple[str, str]:
    if option.kind.expected.startswith("one of "):
        last = option.kind.expected.rpartition(" ")[2]
        return last, last.upper().replace("-", "_")
    return SPELLINGS.get(option.kind, ("1", "1"))


def from_file(folder: Path, text: str | bytes, option: str = "--config") -> ParsedOptions:
    path = folder / "job.yaml"
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return read([option, str(path)], {})


def understood(found: ParsedOptions) -> dict[str, object]:
    given = {o.name: getattr(found, o.name) for o in OPTIONS if found.is_given(o.name)}
    return {name: value for name, value in given.items() if name not in FILES}


@pytest.mark.parametrize("wrapped", WRAPPED)
def test_every_option_is_read_through_blanks_quotes_and_other_spellings(
    wrapped: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    options = [o for o in OPTIONS if o.kind not in AS_WRITTEN and o.name not in FILES]
    plain = [o.flag if o.is_switch else f"{o.flag}={spellings_of(o)[0]}" for o in options]
    expected = understood(read(plain, {}))
    others = {option: wrapped.format(spellings_of(option)[1]) for option in options}
    line = [o.flag if o.is_switch else f"{o.flag}={text}" for o, text in others.items()]
    assert understood(read(line, {})) == expected
    environ = {option.variable: text for option, text in others.items() if option.variable}
    with_variable = {o.name: expected[o.name] for o in options if o.variable}
    assert understood(read([], environ)) == with_variable


@pytest.mark.parametrize("null", ["null", "Null", "NULL", "~"])
def test_null_means_not_set_for_every_option_but_a_limit(tmp_path: Path, null: str) -> None:
    names = [option.name for option in OPTIONS if option.name != "config"]
    names += ["training_script", "training_script_args"]
    found = from_file(tmp_path, "".join(f"{name}: {null}\n" for name in names))
    no_limits = {option.name: None for option in OPTIONS if option.kind is spelling.LIMIT}
    assert understood(found) == no_limits
    assert (found.script, found.script_args) == ("", ())


def test_null_in_quotes_or_among_the_scripts_arguments_is_a_word(tmp_path: Path) -> None:
    found = from_file(tmp_path, "rdzv-id: 'null'\ntraining-script-args: [--seed, null, ~, ' a b']")
    assert (found.rdzv_id, found.script_args) == ("null", ("--seed", "null", "~", " a b"))


@pytest.mark.parametrize(
    ("written", "words"),
    [
        ("--lr 3e-4 --epochs 2", ["--lr", "3e-4", "--epochs", "2"]),
        ("--name 'night run' --betas 0.9,0.99", ["--name", "night run", "--betas", "0.9,0.99"]),
        ("--betas=0.9,0.99", ["--betas=0.9,0.99"]),
        ("--rank ${local_rank} a#b *", ["--rank", "${local_rank}", "a#b", "*"]),
        ("|\n  --lr 1 \\\n  --tag '# 1'  # it's fine\n  -v", ["--lr", "1", "--tag", "# 1", "-v"]),
        (">\n  --lr 1 \\\n  --epochs 2", ["--lr", "1", "--epochs", "2"]),
        ("--lr,3e-4", ["--lr", "3e-4"]),
        ("--name,night run", ["--name", "night run"]),
    ],
)
def test_the_scripts_arguments_in_one_text_are_split_as_a_shell_would(
    tmp_path: Path, written: str, words: list[str]
) -> None:
    assert list(from_file(tmp_path, f"training-script-args: {written}\n").script_args) == words


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("health-check: nvidia-smi\xa0-L", "it has a no-break space"),
        ("rdzv-conf:\n\tranks: previous", r"job\.yaml is not valid YAML: .*'\\t' .* in line 2"),
        ("training-script-args: --name it's", "a quote is not closed"),
        ("ft-rank-section-timeouts: {step: 1,5}", "write a fraction as 1.5"),
        ("ft-rank-section-timeouts: {step: '1:30'}", "write 1m30s or 1h30m"),
        ("ft-rank-section-timeouts: step:1:30", "write step:1m30s"),
    ],
)
def test_what_would_be_misread_is_refused(tmp_path: Path, text: str, advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        from_file(tmp_path, text)


@pytest.mark.parametrize(
    ("written", "command"),
    [("OFF", "off"), ('"off"', "off"), ("null", ""), ("false", "off"), ("'a b' 'c'",) * 2],
)
def test_a_health_check_is_a_command_unless_it_is_switched_off(written: str, command: str) -> None:
    assert values("x.py", {"EVERSTEP_HEALTH_CHECK": written}).health_check == command


def test_yamls_false_switches_the_health_check_off(tmp_path: Path) -> None:
    assert from_file(tmp_path, "health-check: false").health_check == "off"


def test_the_files_and_the_script_are_found_under_the_home_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "job.yaml").write_text("ft-cfg-path: ~/ft.yaml\ntraining-script: ~/train.py\n")
    (tmp_path / "ft.yaml").write_text("fault_tolerance: {safety_factor: 2}\n")
    found = values("--config=~/job.yaml")
    assert (found.script, found.ft_safety_factor) == (str(tmp_path / "train.py"), 2)


def test_the_variable_of_the_shutdown_timeout_is_a_time_and_may_be_zero() -> None:
    for written, seconds in {"0": 0, "2m": 120, "": 30}.items():
        found = settings("x.py", {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": written})
        assert found.shutdown_timeout_s == seconds


@pytest.mark.parametrize(
    "lines",
    [
        "ft-rank-section-timeouts:\n\xa0\xa0max-restarts: 5",
        "training-script-args:\n  -\xa0--lr",
        "nnodes: 2\nlog-dir: \xa0logs",
        "\nnnodes:\xa02\nlog-dir: logs",
    ],
)
def test_a_no_break_space_that_would_change_the_structure_is_refused(tmp_path, lines):
    with pytest.raises(ConfigError, match="Line 2 has a no-break space"):
        from_file(tmp_path, lines)


def test_a_file_in_utf_16_is_read_with_a_byte_order_mark_and_refused_without(tmp_path):
    assert from_file(tmp_path, "nnodes: 2\r\n".encode("utf-16")).nnodes == (2, 2)
    for encoding in ("utf-16-le", "utf-16-be", "utf-32"):
        with pytest.raises(ConfigError, match="invalid characters in line 1: save it as UTF-8"):
            from_file(tmp_path, "nnodes: 2\n".encode(encoding))


@pytest.mark.parametrize("before", ["", "nnodes: ]"])
def test_a_file_of_200_000_brackets_is_refused(tmp_path, before):
    with pytest.raises(ConfigError, match="is not valid YAML"):
        from_file(tmp_path, before + "[" * 200_000)


def capitals(text: str) -> bytes:
    """Write the names of all settings in capitals. Those of sections are the script's own."""
    return re.sub(r"(?m)^ {0,4}[\w-]+:", lambda key: key[0].upper(), text).encode()


@pytest.mark.parametrize("editor", [*SAVED, "capitals"])
def test_a_file_means_the_same_whoever_saved_it(tmp_path: Path, editor: str) -> None:
    save = SAVED.get(editor, capitals)
    job = from_file(tmp_path, save(JOB))
    assert understood(job) == {
        "nnodes": (1, 4),
        "restart_policy": "min-healthy",
        "no_standby": True,
        "health_check": 'nvidia-smi -L | grep -q "GPU 7"',
        "rdzv_conf": {"join_timeout": "5m"},
        "preload": ("numpy",),
    }
    assert (job.script, job.script_args) == ("train.py", ("--lr", "3e-4", "--name", "run \u00e9"))
    assert understood(from_file(tmp_path, save(HANGS), "--ft-cfg-path")) == {
        "ft_rank_heartbeat_timeout": None,
        "ft_rank_termination_signal": 15,
        "ft_rank_section_timeouts": {"Step": 90, "save": None},
    }


@pytest.mark.parametrize("editor", SAVED)
def test_a_toml_file_means_the_same_whoever_saved_it(tmp_path: Path, editor: str) -> None:
    path = tmp_path / "JOB.TOML"
    path.write_bytes(SAVED[editor]('NNodes = "1:4"\ntraining-script-args = "--lr 3e-4"\n'))
    found = read(["--config", str(path)], {})
    assert (found.nnodes, found.script_args) == ((1, 4), ("--lr", "3e-4"))
