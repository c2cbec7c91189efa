"""Fetches another group's state on a separate thread, while the training thread does other work."""

import threading

import torch

from everstep.errors import EverstepError, RemoteProtocolError, StepInterrupted
from everstep.replica_groups.recovery.transport import Fetching


class BackgroundFetch:
    """One fetch. The thread that has started it must `stop` it."""

    def __init__(self, fetch: Fetching) -> None:
        self._fetch = fetch
        self._thread = threading.Thread(target=self._run, name="everstep-fetch", daemon=True)
        self._gpu = 0
        # After `stop`, `state` is set if the fetch has completed, and `error` if it has failed.
        self.state: dict[str, object] | None = None
        self.error: Exception | None = None

    def start(self) -> BackgroundFetch:
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            self._gpu = torch.cuda.current_device()
        self._thread.start()
        return self

    def has_ended(self, within_s: float) -> bool:
        self._thread.join(within_s)
        return not self._thread.is_alive()

    def stop(self) -> None:
        """Abort the fetch and join its thread. The fetch writes to no tensor after this.

        An expected failure stays in `error`. Any other exception is our bug, and is raised here.
        """
        self._fetch.abort()
        self._thread.join()
        if not isinstance(self.error, EverstepError | RemoteProtocolError | None):
            raise self.error

    def _run(self) -> None:
        try:
            # A new thread is on GPU 0, and torch puts a DTensor's part on the thread's GPU.
            if self._gpu != 0:
                torch.cuda.set_device(self._gpu)
            self.state = self._fetch.run()
        except StepInterrupted:
            # An interrupted fetch has neither completed nor failed, so both fields stay None.
            return
        except Exception as error:
            # No exception may get lost with this thread. Its owner gets it after `stop`.
            self.error = error
