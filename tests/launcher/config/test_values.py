"""The command line wins over the environment, that over the file, and each says where a value is from."""

from pathlib import Path

import pytest

from everstep.errors import ConfigError
from everstep.launcher.config.option_table import OPTIONS
from tests.launcher.config.typed import values


def write(folder: Path, name: str, text: str) -> str:
    path = folder / name
    path.write_text(text)
    return str(path)


def test_each_layer_wins_over_the_next(tmp_path: Path) -> None:
    path = write(
        tmp_path, "job.yaml", "nnodes: 4\nrole: file\nmax-restarts: 9\nnproc_per_node: 2\n"
    )
    found = values(
        f"--config {path} --role line x.py", {"PET_NNODES": "3", "PET_ROLE": "environment"}
    )
    assert found.raw("role") == ("line", "command line")
    assert found.raw("nnodes") == ("3", "PET_NNODES")
    assert found.raw("max_restarts") == ("9", path)
    assert found.raw("nproc_per_node") == ("2", path)
    assert found.raw("rdzv_backend") == ("static", "default")


def test_a_file_is_read_as_it_is_written(tmp_path: Path) -> None:
    path = write(
        tmp_path,
        "job.conf",
        "# a job\nnnodes: 1:4\nrole: no\nno-standby: true\npreload: [numpy, a.b]\nmonitor_interval: 2\n"
        "rdzv-conf: {join_timeout: 30, ranks: topology}\ntraining_script: train.py\n"
        "training_script_args: [--lr, 3e-4]\n",
    )
    found = values("", {"EVERSTEP_CONFIG": path})
    assert found.nnodes == (1, 4), "YAML 1.1 would make 64 of it"
    assert found.role == "no"
    assert found.no_standby
    assert found.preload == ("numpy", "a.b")
    assert found.monitor_interval == 2.0
    assert found.rdzv_conf == {"join_timeout": "30", "ranks": "topology"}
    assert (found.script, found.script_args) == ("train.py", ("--lr", "3e-4"))


def test_a_script_on_the_command_line_replaces_that_of_the_file_with_its_arguments(
    tmp_path: Path,
) -> None:
    path = write(tmp_path, "a.yaml", "training_script: a.py\ntraining_script_args: [1]\n")
    found = values(f"--config {path} b.py 2 3")
    assert (found.script, found.script_args) == ("b.py", ("2", "3"))


@pytest.mark.parametrize(
    ("name", "text", "wrong"),
    [
        ("a.yaml", "nnode: 2", "nnode is unknown; did you mean nnodes?"),
        ("a.yaml", "config: b.yaml", "config is unknown"),
        ("a.yaml", "max_restarts: many", r"--max-restarts \(.*\)='many' must be an integer"),
        ("a.yaml", "max_restarts: 1.5", "must be an integer"),
        ("a.yaml", "standalone: 2.5", r"--standalone \(.*\)='2.5' must be 1 or 0"),
        ("a.yaml", "role: [a]", r"role is \['a'\]; give a string"),
        ("a.yaml", "max_restarts:", "must be an integer"),
        ("a.yaml", "start_method: thread", "must be one of spawn, fork, forkserver"),
        ("a.yaml", "rdzv_conf: {ranks: [a, b]}", "give KEY=VALUE"),
        ("a.yaml", "- nnodes", "must be a table of options"),
        ("a.yaml", "nnodes: [", "is not valid YAML"),
        ("a.yaml", "nnodes: !!python/object/apply:os.system [ls]", r"nnodes is \['ls'\]"),
        ("a.yaml", "? [a]\n: 1", "is no"),
    ],
)
def test_a_wrong_file_says_what_is_wrong(tmp_path: Path, name: str, text: str, wrong: str) -> None:
    path = write(tmp_path, name, text)
    with pytest.raises(ConfigError, match=wrong):
        values(f"--config {path} x.py")


def test_a_file_that_is_not_there_or_no_text_is_said(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read: No such file"):
        values(f"--config {tmp_path}/a.yaml x.py")
    (tmp_path / "b.yaml").write_bytes(b"nnodes: 1\nrole: \xe9\n")
    with pytest.raises(ConfigError, match="has invalid characters in line 2: save it as UTF-8"):
        values(f"--config {tmp_path}/b.yaml x.py")


def test_an_empty_file_says_nothing(tmp_path: Path) -> None:
    assert not values(f"--config {write(tmp_path, 'a.yaml', '')} x.py").is_given("nnodes")


@pytest.mark.parametrize(
    ("text", "value"), [("1", True), ("0", False), ("2", True), ("true", True), ("off", False)]
)
def test_torchruns_flags_are_numbers_in_the_environment_and_words_will_do(
    text: str, value: bool
) -> None:
    assert values("x.py", {"PET_STANDALONE": text}).standalone is value


def test_a_flag_on_the_command_line_wins_over_a_variable_that_denies_it() -> None:
    assert values("--standalone x.py", {"PET_STANDALONE": "0"}).standalone


@pytest.mark.parametrize(
    ("variable", "text", "wrong"),
    [
        (
            "PET_MAX_RESTARTS",
            "x",
            r"--max-restarts \(PET_MAX_RESTARTS\)='x' must be an integer",
        ),
        ("PET_MONITOR_INTERVAL", "nan", "must be a number"),
        ("PET_STANDALONE", "perhaps", "must be 1 or 0"),
        ("PET_START_METHOD", "thread", r"\(PET_START_METHOD\)='thread' must be one of spawn"),
    ],
)
def test_a_wrong_variable_is_named(variable: str, text: str, wrong: str) -> None:
    with pytest.raises(ConfigError, match=wrong):
        values("x.py", {variable: text})


def test_names_flags_and_variables_are_each_an_options_own() -> None:
    names = [option.name for option in OPTIONS]
    flags = [flag for option in OPTIONS for flag in option.flags]
    variables = [option.variable for option in OPTIONS if option.variable]
    for kind in (names, flags, variables):
        assert len(set(kind)) == len(kind)
    assert all(option.help for option in OPTIONS)
