"""Text that fits only the widest form gets its obvious meaning, or a warning. Nothing is sent."""

import json

import pytest

from everstep.errors import ConfigError
from everstep.launcher.config_show import show
from everstep.settings.receiver import Receiver
from tests.launcher.config.typed import settings, values

HOOK = "https://chat.invalid/hooks/made-up"
ENVIRON = {"SCRATCH": "/scratch", "JOB": "77", "HOOK": HOOK, "KEY": "made-up", "EMPTY": ""}


@pytest.fixture
def file(tmp_path, monkeypatch):
    """Return a function that writes a config file, and returns the option that names it."""
    monkeypatch.chdir(tmp_path)

    def write(text, name="job.yaml"):
        (tmp_path / name).write_text(text)
        return f"--config={name}"

    return write


@pytest.mark.parametrize(
    ("line", "meaning"),
    [
        *((f"health_check: {word}", "") for word in ("on", "True", "yes", "1", "auto")),
        *((f"health_check: {word}", "off") for word in ("False", "n", "disable")),
        ("health_check: df $SCRATCH", "df $SCRATCH"),
        ("health_check: if true; then exit 0; fi", "if true; then exit 0; fi"),
        ("log_dir: $SCRATCH/logs/${JOB}a", "/scratch/logs/77a"),
        ("log_dir: ${EMPTY:-/data}/logs", "/data/logs"),
        ("nnodes: 1:$JOB", (1, 77)),
        ("rdzv_conf: token_file=$SCRATCH/t", {"token_file": "/scratch/t"}),
        (
            "rdzv_conf: {join_timeout:30, ranks=previous}",
            {"join_timeout": "30", "ranks": "previous"},
        ),
        ("rdzv_id: 5$ for 100%", "5$ for 100%"),
        ("log_line_prefix_template: ${rank} $JOB", "${rank} $JOB"),
        ("tee: {0:1, 1:2}", {0: 1, 1: 2}),
        ("ft_rank_section_timeouts: {a:2, b=1m, c:null}", {"a": 2, "b": 60, "c": None}),
        ("ft_rank_section_timeouts: load:1:5,phase 2:6", {"load:1": 5, "phase 2": 6}),
    ],
)
def test_a_line_of_a_file_has_its_obvious_meaning_without_a_warning(file, caplog, line, meaning):
    assert getattr(values(file(line), ENVIRON), line.partition(":")[0]) == meaning
    assert not caplog.text


@pytest.mark.parametrize(
    ("line", "kept", "warning"),
    [
        ("rdzv_id: ${JOB}", "${JOB}", "${JOB} is not expanded in a name"),
        ("node_name: $(hostname)", "$(hostname)", "is not expanded in a name"),
        ("log_dir: $EMPTY/logs", "$EMPTY/logs", "$EMPTY was not expanded"),
        ("log_dir: logs/%j", "logs/%j", "%j was not expanded"),
        ("log_dir: s3://bucket/logs", "s3://bucket/logs", "not as a URL"),
        ("log_dir: false", "false", "Give a path"),
        ("health_check: 'false'", "false", "excludes this node"),
        ("health_check: thorough", "thorough", "not a program on this machine"),
        ("rdzv_conf: group=a ranks=b", {"group": "a ranks=b"}, "Put commas between"),
        ("ft_rank_section_timeouts: a:2 b:10", {"a:2 b": 10}, "name of one section"),
        ("ft_rank_section_timeouts: a:2s;b:10", {"a:2s;b": 10}, "name of one section"),
        ("ft_rank_section_timeouts: {a 2}", {"a 2": None}, "name of one section"),
    ],
)
def test_an_ambiguous_line_keeps_its_meaning_with_a_warning(file, caplog, line, kept, warning):
    assert getattr(values(file(line), ENVIRON), line.partition(":")[0]) == kept
    assert "(job.yaml): " in caplog.text
    assert warning in caplog.text


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("nnodes: $NODES", r"\$NODES was not expanded"),
        ("health-check: 30s", "it has no interval"),
        ("health-check: https://node.invalid/health", "curl --fail"),
        ("preload: [${JOB}]", "but got '{' in line 1"),
        (f"notify: [{HOOK}]", "must be a string"),
        (f"notify: '{HOOK}", "is not valid YAML"),
    ],
)
def test_a_line_without_a_meaning_is_refused_with_its_cause_and_no_secret(file, line, cause):
    with pytest.raises(ConfigError, match=cause) as refused:
        values(file(line), ENVIRON)
    assert "made-up" not in str(refused.value)


def test_a_folder_with_a_dollar_in_its_name_is_still_used(file, tmp_path):
    (tmp_path / "$SCRATCH").mkdir()
    assert values(file("log-dir: $SCRATCH"), ENVIRON).log_dir == "$SCRATCH"


@pytest.mark.parametrize("written", ['"/bin/df /"', "/bin/df /\r", "\ufeff'/bin/df /'\r"])
def test_a_health_check_loses_what_an_env_file_leaves_around_it(written):
    assert values("x.py", {"EVERSTEP_HEALTH_CHECK": written}).health_check == "/bin/df /"


def test_false_is_a_switch_in_toml_and_a_program_on_the_command_line(file):
    assert values(file("health-check = false", "job.toml")).health_check == "off"
    assert values("--health-check false").health_check == "false"


@pytest.mark.parametrize(
    ("written", "receiver", "warning"),
    [
        ("$HOOK", Receiver(url=HOOK), ""),
        ("https://chat.invalid/hooks/${KEY}", Receiver(url=HOOK), ""),
        (f"<{HOOK}>", Receiver(url=HOOK), ""),
        ("cat > $SCRATCH/told", Receiver(command="cat > $SCRATCH/told"), ""),
        ("false", None, ""),
        ("true", None, "so no notifications are sent"),
        ("$UNSET", Receiver(command="$UNSET"), "not set"),
        ("'#made-up'", Receiver(command="#made-up"), "nor a program"),
    ],
)
def test_notify_names_a_receiver_or_warns(file, caplog, written, receiver, warning):
    assert settings(f"{file(f'notify: {written}')} x.py", ENVIRON).notify == receiver
    assert warning in caplog.text if warning else not caplog.text
    assert "made-up" not in caplog.text


def test_arguments_that_a_shell_would_split_or_expand_stay_with_a_warning(file, caplog):
    words = ("--lr 3e-4", "$SCRATCH/data", "${local_rank}", "a b", "-1 2")
    assert values(file(f"training-script-args: {json.dumps(words)}"), ENVIRON).script_args == words
    values("x.py --flags '-O3 -g' '$SCRATCH'")
    joined, variable = caplog.messages
    assert "`--lr ...` as one argument" in joined
    assert "$SCRATCH literally" in variable


def test_an_option_that_is_joined_with_its_value_is_not_taken_for_the_script():
    with pytest.raises(ConfigError, match="write --max-restarts=VALUE"):
        values("'--max-restarts 3' x.py")


def test_config_show_prints_what_was_understood(file, capsys, caplog):
    lines = {
        "lighthouse: A,b,c:29400": "--lighthouse a:29520,b:29520,c:29400",
        "nnodes: '1 : $JOB'": "--nnodes 1:77",
        "signals-to-handle: term 2": "--signals-to-handle SIGTERM,SIGINT",
        "rdzv-conf: Join-Timeout = 5m": "--rdzv-conf join_timeout=300",
        "ft-rank-section-timeouts: {a:1m, b: ~}": "--ft-rank-section-timeouts a:60,b:null",
        "health-check: yes": "--health-check on",
        "notify: $HOOK": "--notify (secret) URL",
    }
    show([file("\n".join(lines))], ENVIRON)
    shown = {" ".join(line.split()) for line in capsys.readouterr().out.splitlines()}
    assert {f"{line} (job.yaml)" for line in lines.values()} <= shown
    assert "the port of A and b is 29520, and not 29400" in caplog.text
