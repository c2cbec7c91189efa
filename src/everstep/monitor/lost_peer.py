"""Recognises the exception that a worker gets when another rank has died.

That exception's traceback does not show the root cause, and would bury the dead rank's output. So
the worker prints one line instead. The full exception is still in the worker's error file
(monitor/error_file.py).
"""

import re
import sys

TEXT_CHARS_MAX = 200
# Gloo raises a plain RuntimeError, so only its text tells what has happened.
_GLOO_PEER_LOST = re.compile(
    r"gloo/transport/.*(Connection closed by peer|Connection reset by peer).*?(?=\. |$)"
)


def line_for_lost_peer(error: BaseException) -> str:
    """Return the line to print in place of the traceback, or "" for any other exception."""
    # There is no need to import everstep.errors: if it is not loaded, nothing raised GroupFailed.
    group_failed = getattr(sys.modules.get("everstep.errors"), "GroupFailed", None)
    if group_failed is not None and isinstance(error, group_failed):
        return f"this rank is exiting: {error}"
    found = _GLOO_PEER_LOST.search(str(error)) if isinstance(error, RuntimeError) else None
    if found is None:
        return ""
    # Quote Gloo's text from the word "Connection" to the end of that sentence.
    reason = found.string[found.start(1) : found.end()][:TEXT_CHARS_MAX]
    return f"this rank is exiting because another rank was lost ({reason})"
