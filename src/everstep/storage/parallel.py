"""Makes several calls to a storage at once, since each spends most of its time waiting."""

import threading
from collections.abc import Callable, Iterable, Sized

from everstep.net.threads import start_daemon

# S3's client has ten connections, and an agent's heartbeats need the other two.
THREADS = 8


def in_parallel[Item, Result](
    function: Callable[[Item], Result], items: Iterable[Item], threads: int = THREADS
) -> list[Result]:
    """Return the results in order. Raise the first error, once all running calls have ended.

    An item is taken from `items` only when a thread is free for it. A ThreadPoolExecutor would take
    all at once, and a call that hangs in it would keep the process from exiting.
    """
    numbered = enumerate(items)
    lock = threading.Lock()
    results: dict[int, Result] = {}
    errors: list[BaseException] = []

    def work() -> None:
        try:
            while not errors:
                with lock:
                    taken = next(numbered, None)
                if taken is None:
                    return
                results[taken[0]] = function(taken[1])
        except BaseException as error:
            # The calling thread raises it.
            errors.append(error)

    count = min(threads, len(items)) if isinstance(items, Sized) else threads
    helpers = [start_daemon("everstep-storage-call", work) for _ in range(count - 1)]
    work()
    for thread in helpers:
        thread.join()
    if errors:
        raise errors[0]
    return [results[number] for number in range(len(results))]
