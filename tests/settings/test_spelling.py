"""Times, numbers and tokens are read as people write them, or refused with the words to write."""

from pathlib import Path

import pytest

from everstep import cli
from everstep.errors import ConfigError
from everstep.settings import spelling
from everstep.settings.config import LighthouseSettings, job_token, manager_settings
from everstep.settings.rendezvous_conf import rendezvous_conf
from tests.support.editors import OTHER_ENCODINGS, SAVED, WRAPPED

TOKEN = "c2VjcmV0IG9mIGEgam9i+/=="


@pytest.mark.parametrize(
    ("written", "seconds"),
    [
        ("10", 10),
        ("1e3", 1000),
        ("0,5", 0.5),
        ("0,500", 0.5),
        ("10s", 10),
        ("10 Seconds", 10),
        ("500ms", 0.5),
        ("1m30", 90),
        ("1m30s", 90),
        ("1 min 30 s", 90),
        ("1,5min", 90),
        ("1h30", 5400),
        ("1:30:00", 5400),
        ("2d", 172_800),
    ],
)
def test_a_time_is_read(written: str, seconds: float) -> None:
    assert spelling.SECONDS.parse(written, "--timeout") == seconds


@pytest.mark.parametrize(
    ("written", "advice"),
    [
        ("1:30", "write 1m30s or 1h30m"),
        ("1,000", "write 1000 or 1.000"),
        ("1,000s", "write 1000 or 1.000"),
        *(
            (text, "write a duration as")
            for text in ("1s30", "30s1m", "1 month", "-1s", "inf", "1 2")
        ),
    ],
)
def test_an_ambiguous_time_is_refused_with_what_to_write(written: str, advice: str) -> None:
    with pytest.raises(ConfigError, match=f"--timeout='{written}' must be .*{advice}"):
        spelling.SECONDS.parse(written, "--timeout")


def token_file(folder: Path, content: bytes) -> Path:
    path = folder / "token"
    path.touch(mode=0o600)
    path.write_bytes(content)
    return path


@pytest.mark.parametrize("editor", SAVED)
def test_a_token_file_has_the_same_token_whoever_saved_it(tmp_path: Path, editor: str) -> None:
    path = token_file(tmp_path, SAVED[editor](f"{TOKEN}\n"))
    assert job_token(token_file=path, environ={}) == TOKEN.encode()


def test_a_token_of_several_lines_is_the_same_with_windows_line_ends(tmp_path: Path) -> None:
    path = token_file(tmp_path, SAVED["crlf"](f"{TOKEN}\n{TOKEN}\n"))
    assert job_token(token_file=path, environ={}) == f"{TOKEN}\n{TOKEN}".encode()


@pytest.mark.parametrize("wrapped", [*WRAPPED, "\"'{}'\""])
def test_a_token_in_a_variable_loses_what_is_around_it(wrapped: str) -> None:
    assert job_token(environ={"EVERSTEP_TOKEN": wrapped.format(TOKEN)}) == TOKEN.encode()


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        *((TOKEN.encode(it), "not plain UTF-8 text") for it in OTHER_ENCODINGS),
        (bytes(range(128, 160)), "not plain UTF-8 text"),
        (f"\u200b{TOKEN}".encode(), "not plain UTF-8 text"),
        (f'"{TOKEN}"\n'.encode(), "quotes around the token"),
        (f"\u201c{TOKEN}\u201d".encode(), "quotes around the token"),
    ],
)
def test_a_token_file_is_refused_rather_than_read_as_a_different_token(
    tmp_path: Path, content: bytes, cause: str
) -> None:
    path = token_file(tmp_path, content)
    with pytest.raises(ConfigError, match=f"token file {path} .*{cause}") as raised:
        job_token(token_file=path, environ={})
    assert TOKEN not in str(raised.value)


@pytest.mark.parametrize("wrapped", WRAPPED)
def test_a_script_reads_its_variables_as_the_launcher_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wrapped: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    token_file(tmp_path, TOKEN.encode())
    written = {
        "EVERSTEP_TOKEN_FILE": "~/token",
        "EVERSTEP_TLS_CA": "~/ca.pem",
        "EVERSTEP_PROACTIVE_RECOVERY": "False",
        "EVERSTEP_LIGHTHOUSE": "",
        "NUM_REPLICA_GROUPS": "2",
    }
    found = manager_settings(environ={name: wrapped.format(v) for name, v in written.items()})
    assert (found.token, found.tls_ca) == (TOKEN.encode(), tmp_path / "ca.pem")
    assert (found.proactive_recovery, found.lighthouse, found.replica_groups) == (False, None, 2)


def test_a_name_loses_the_line_end_and_keeps_its_quotes_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    found = manager_settings(environ={"EVERSTEP_JOB_ID": '"Night"\r', "REPLICA_GROUP_ID": "a\r"})
    assert (found.job_id, found.replica_group_id) == ('"Night"', "a")
    assert 'the quotes of "Night" are part of that name' in caplog.text


def test_the_lighthouse_and_the_rendezvous_share_the_readers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    line = "lighthouse --join-timeout 1m30 --port '1' --state-dir=~/state --log-format JSON"
    said = cli._parser().parse_args(line.split())
    assert (said.join_timeout_s, said.port, said.log_format) == (90, 1, "json")
    assert said.state_dir == Path("/home/me/state")
    assert LighthouseSettings(state_dir=Path("~/state")).state_dir == Path("/home/me/state")
    conf = rendezvous_conf({"Join-Timeout": "10m", "ranks": "Previous ", "token_file": "~/token"})
    assert (conf.join_timeout, conf.ranks, conf.token_file) == (600, "previous", "/home/me/token")
