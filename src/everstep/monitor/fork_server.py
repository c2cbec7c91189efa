"""The rank's side of `multiprocessing`'s fork server, which starts a DataLoader's workers by default.

That server is a new interpreter. It inherits none of the rank's signal handlers, and imports the
script again. fork_server_setup.py runs in it.
"""

import functools
import sys
from types import ModuleType

from everstep.import_hooks import after_import

_SETUP = "everstep.monitor.fork_server_setup"


@functools.cache
def set_up_fork_server() -> None:
    """Make a fork server that this process starts from now on import fork_server_setup.py."""
    after_import("multiprocessing.forkserver", _add_setup)


def _add_setup(module: ModuleType) -> None:
    # The public `set_forkserver_preload` would replace the script's own list, or be replaced by it.
    server = module._forkserver
    ensure_running = server.ensure_running

    def ensure_running_with_setup() -> None:
        if _SETUP not in server._preload_modules:
            server._preload_modules = [*server._preload_modules, _SETUP]
        ensure_running()

    server.ensure_running = ensure_running_with_setup


def check_main_guard() -> None:
    """Raise ConfigError if a child of `multiprocessing` is only importing the script.

    Such a child has its rank's environment, and would join the job a second time in its name.
    """
    process = sys.modules.get("multiprocessing.process")
    if process is not None and getattr(process.current_process(), "_inheriting", False):
        # Every worker imports this file before its script begins, and few need this class.
        from everstep.errors import ConfigError

        raise ConfigError(
            "a child process, such as a DataLoader's worker, has imported the script and would "
            'train too. Put the training code under `if __name__ == "__main__":`'
        )
