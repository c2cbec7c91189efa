"""Log lines say which job, group, rank and step they speak of."""

import io
import json
import logging
import re
from collections.abc import Iterator

import pytest

from everstep.errors import ConfigError
from everstep.logs import JobLog, JsonFormatter, configure_logging


@pytest.fixture
def stream() -> Iterator[tuple[JobLog, io.StringIO, logging.Handler]]:
    logger = logging.getLogger("everstep.test_logs")
    logger.setLevel(logging.INFO)
    written = io.StringIO()
    handler = logging.StreamHandler(written)
    logger.addHandler(handler)
    yield JobLog(logger, lambda: ("llama", "3", 1, 120)), written, handler
    logger.removeHandler(handler)


def test_a_line_begins_with_group_rank_and_step(
    stream: tuple[JobLog, io.StringIO, logging.Handler],
) -> None:
    log, written, _ = stream
    log.info("granted quorum=%s", "1.2")
    assert written.getvalue() == "[group 3, rank 1, step 120] granted quorum=1.2\n"


def test_as_json_the_same_are_fields(stream: tuple[JobLog, io.StringIO, logging.Handler]) -> None:
    log, written, handler = stream
    handler.setFormatter(JsonFormatter())
    log.info("granted quorum=%s", "1.2", extra={"everstep": {"event": "granted", "quorum": "1.2"}})
    line = json.loads(written.getvalue())
    assert line.pop("time") > 0
    assert line == {
        "level": "info",
        "logger": "everstep.test_logs",
        "job_id": "llama",
        "replica_id": "3",
        "group_rank": 1,
        "step": 120,
        "event": "granted",
        "quorum": "1.2",
        "message": "granted quorum=1.2",
    }


def test_an_exception_is_part_of_the_json_line() -> None:
    try:
        raise ValueError("no")
    except ValueError as error:
        record = logging.LogRecord(
            "n", logging.ERROR, "f", 1, "failed", None, (type(error), error, None)
        )
    assert json.loads(JsonFormatter().format(record))["exception"] == "ValueError: no"


def test_an_unknown_format_is_refused() -> None:
    with pytest.raises(ConfigError, match="use text or json"):
        configure_logging("xml")  # type: ignore[arg-type]


def test_a_percent_sign_in_a_name_is_logged_as_it_is(caplog: pytest.LogCaptureFixture) -> None:
    log = JobLog(logging.getLogger("names"), lambda: ("top 5%", "%s", 0, 1))
    log.warning("%d left", 3)
    log.warning("none left")
    assert caplog.messages == [f"[group %s, step 1] {count} left" for count in (3, "none")]
    assert caplog.records[0].pathname == __file__


LOGS = """
import logging
from everstep.logs import announce, configure_logging
log = logging.getLogger("everstep")
assert not log.hasHandlers()
{set_up}
log.info("detail")
announce(log, "news")
log.warning("trouble")
logging.getLogger("other").warning("theirs")
"""


@pytest.mark.parametrize(
    ("set_up", "shown"),
    [
        ("", "TIME INFO news|TIME WARNING trouble|theirs"),
        ("configure_logging()", "TIME INFO detail|TIME INFO news|TIME WARNING trouble|theirs"),
        ("logging.basicConfig(format='> %(message)s')", "> news|> trouble|> theirs"),
        ("log.setLevel('WARNING')", "TIME WARNING trouble|theirs"),
        ("log.addHandler(logging.NullHandler())", "theirs"),
    ],
)
def test_lines_have_time_and_level_unless_the_script_sets_up_its_own_logging(spawn, set_up, shown):
    process = spawn(["-c", LOGS.format(set_up=set_up)])
    assert process.wait() == 0
    lines = re.sub(r"\S+ \S+,\d{3}", "TIME", process.stderr_path.read_text()).splitlines()
    assert lines == shown.split("|")
