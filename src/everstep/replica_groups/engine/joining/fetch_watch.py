"""Reports how a joiner's fetch of the live state is going, for its heartbeats."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Mapping

import msgspec

from everstep.core.recovery import (
    DETAIL_CHARS_MAX,
    RecoveryOutcome,
    RecoveryReport,
)
from everstep.errors import (
    StepInterrupted,
    first_line,
)
from everstep.net.threads import start_daemon
from everstep.state.arrival import FetchReport

REPORT_INTERVAL_S = 0.25


@contextlib.contextmanager
def reporting_progress(
    template: RecoveryReport,
    donor_names: Mapping[str, str],
    fetch: FetchReport,
    publish: Callable[[RecoveryReport], object],
) -> Iterator[None]:
    """Report the progress of the fetch that runs in this block.

    `publish` is called at the start, a few times a second on another thread, and at the end. Each
    report is a copy of `template` with the current figures from `fetch`. `donor_names` maps the key
    of each donor in `fetch` to the donor's name.
    """
    began_at = time.monotonic()
    is_over = threading.Event()

    def publish_progress(
        outcome: RecoveryOutcome = RecoveryOutcome.FETCHING, detail: str = ""
    ) -> None:
        seconds = time.monotonic() - began_at
        # These are the donors that the fetch has stopped using. Another thread may add more, so
        # take a copy.
        lost = dict(fetch.lost)
        done_bytes = fetch.done_bytes
        report = msgspec.structs.replace(
            template,
            outcome=outcome,
            detail=detail[:DETAIL_CHARS_MAX],
            done_bytes=done_bytes,
            total_bytes=fetch.total_bytes,
            bytes_per_s=round(done_bytes / seconds) if seconds > 0 else 0,
            seconds=seconds,
            donors=tuple(name for key, name in donor_names.items() if key not in lost),
            retries=fetch.retries,
            digest_errors=fetch.digest_errors,
            # The transport is named only once some donor has sent bytes.
            transport=template.transport if fetch.bytes_from else "",
        )
        publish(report)

    def watch() -> None:
        while not is_over.wait(REPORT_INTERVAL_S):
            publish_progress()

    publish(msgspec.structs.replace(template, donors=tuple(donor_names.values()), transport=""))
    watcher = start_daemon("everstep-fetch-watch", watch)
    outcome = RecoveryOutcome.DONE
    detail = ""
    try:
        yield
    except BaseException as error:
        is_interrupted = isinstance(error, StepInterrupted)
        outcome = RecoveryOutcome.CUT_SHORT if is_interrupted else RecoveryOutcome.FAILED
        detail = first_line(error)
        raise
    finally:
        is_over.set()
        watcher.join()
        publish_progress(outcome, detail)
