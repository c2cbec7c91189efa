"""Captures Everstep's log in a child process, where pytest's `caplog` is not available."""

import logging


def listen_to_log():
    """Return a list that gets each line which this process logs from now on."""
    said = []
    handler = logging.Handler()
    handler.emit = lambda record: said.append(record.getMessage())
    logging.getLogger("everstep").addHandler(handler)
    return said
