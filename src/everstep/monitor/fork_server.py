"""The rank's side of `multiprocessing`'s fork server, which starts a DataLoader's workers by default.

That server is a new interpreter. It inherits none of the rank's signal handlers, and imports the
script again. fork_server_setup.py runs in it.
"""

import functools
import sys
from types import ModuleType

from everstep.import_hooks import after_import
from everstep.settings.worker_environment import can_child_make_process_group

_SETUP = "everstep.monitor.fork_server_setup"
# Python reserves the other ids of `sys.monitoring` for debuggers, profilers and the like.
_FREE_TOOL_IDS = (4, 3)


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


def is_child_importing_script() -> bool:
    process = sys.modules.get("multiprocessing.process")
    return process is not None and getattr(process.current_process(), "_inheriting", False)


def check_main_guard() -> None:
    """Raise ConfigError if a child of `multiprocessing` is only importing the script.

    Such a child has its rank's environment, and would join the job a second time in its name.
    """
    if is_child_importing_script():
        # Every worker imports this file before its script begins, and few need this class.
        from everstep.errors import ConfigError

        raise ConfigError(
            "a child process, such as a DataLoader's worker, has imported the script and would "
            'train too. Put the training code under `if __name__ == "__main__":`'
        )


def check_main_guard_before_process_group() -> None:
    """Make torch's `init_process_group()` begin with `check_main_guard()`.

    A script makes that call before any of ours. In a child, the call would wait for ranks that have
    long since met, or find their old addresses in the store.
    """
    if not can_child_make_process_group():
        after_import("torch.distributed.distributed_c10d", _watch_init_process_group)


def _watch_init_process_group(c10d: ModuleType) -> None:
    # Every worker imports this file before its script begins, and torch has imported this by now.
    import inspect

    monitoring = sys.monitoring
    tool = next((it for it in _FREE_TOOL_IDS if monitoring.get_tool(it) is None), None)
    if tool is not None:
        monitoring.use_tool_id(tool, "everstep")
        monitoring.register_callback(
            tool, monitoring.events.PY_START, lambda *_: check_main_guard()
        )
        code = inspect.unwrap(c10d.init_process_group).__code__
        monitoring.set_local_events(tool, code, monitoring.events.PY_START)
