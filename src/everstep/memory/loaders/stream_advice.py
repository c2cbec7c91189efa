"""Explains why a shuffled Hugging Face stream must be read again from its start after a restart."""

from typing import Any

from everstep.state.datasets_nodes import is_shuffled, nodes_of
from everstep.state.stream_buffers import are_buffers_followed

_LACKS_BUFFER = "the state of this shuffled Hugging Face stream lacks its shuffle buffer"
_IS_RANDOM = "the shuffled Hugging Face stream or the loader's workers draw random numbers"
_LOSE_BUFFER = 'Pass seek="state" to resume at once, which loses the samples in that buffer and may repeat others'
_ACCEPT_OTHERS = 'Pass seek="state" to resume at once with other random numbers'


def why_incomplete(stream: Any) -> tuple[str, str] | None:
    """Return why the stream's state would not restore its shuffle buffer and the remedy, or None."""
    if not is_shuffled(stream):
        return None
    if not are_buffers_followed(stream):
        return _LACKS_BUFFER, _LOSE_BUFFER
    is_random = any(getattr(it, "are_rows_random", False) for it in nodes_of(stream))
    return (_IS_RANDOM, _ACCEPT_OTHERS) if is_random else None
