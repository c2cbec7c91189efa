"""Inside a worker: takes its place under the agent, then becomes the user's script, module or program.

From then on it behaves as `python script.py` does: its own `__main__`, argv, path, traceback, exit status.

On the channel to the agent, a SOCK_SEQPACKET: `READY` once the place is taken and what was asked for is imported; back
comes `GO` with four descriptors, the file that says what to run, and the three standard streams (an end instead: leave,
nobody knows of this process); then `GOING`, and why a program could not be run, or, when a script first imports torch,
`IMPORTED` with the names of the variables that it has changed until then.
"""

import builtins
import contextlib
import ctypes
import faulthandler
import importlib
import importlib.machinery
import io
import json
import os
import runpy
import signal
import socket
import sys
import threading
import types

from everstep.core.commands import shell_command
from everstep.monitor.agent_notes import was_shown_before
from everstep.monitor.error_file import write_error
from everstep.monitor.page import show_stacks_on_request

READY, GO, GOING, IMPORTED, PROBLEM = b"S", b"G", b"R", b"T", b"E"
MESSAGE_BYTES_MAX = 65536
PROBLEM_BYTES_MAX = 4096
MODULE, COMMAND = "module", "command"  # RunAs by value: importing it takes 0.1 s
NOT_RUN = 126  # exit code of a worker that never came to its script; the agent has read why
PR_SET_PDEATHSIG = 1

_prctl = ctypes.CDLL(None, use_errno=True).prctl
# Who a forked child compares its parent with, and whether the thread that forked is this process's main one.
_me: tuple[int, int] = (0, 0)


def main() -> None:
    """`-c` CHANNEL AGENT_PID SEARCH_PATH MODULES PADDING: the first is a descriptor."""
    channel_fd, agent_pid, search_path, modules, _ = sys.argv[1:]
    os.set_inheritable(int(channel_fd), False)
    channel = socket.socket(fileno=int(channel_fd))
    try:
        take_place(int(agent_pid))
        _import(modules, search_path)
        channel.send(READY)
        word, fds, _, _ = socket.recv_fds(channel, len(GO), 4)
        if not word:
            os._exit(NOT_RUN)
        run_as, target, args = _take_work(fds)
    except (OSError, ImportError) as error:
        tell_problem(channel, str(error))
        os._exit(NOT_RUN)
    run(channel, run_as, target, args)


def take_place(agent_pid: int) -> None:
    """Die with the agent, and so do this process's forks with it. Main thread. Raises OSError."""
    die_with_parent(agent_pid)
    global _me
    _me = os.getpid(), threading.get_ident()
    os.register_at_fork(after_in_child=_renew)


def die_with_parent(pid: int) -> None:
    """Have SIGKILL sent to this process when the parent's *thread* ends that started it; `pid` is that parent."""
    if _prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    if os.getppid() not in (pid, 0):  # 0: it is outside of this process's pid namespace
        os.kill(os.getpid(), signal.SIGKILL)  # it ended before the line above


def _import(modules: str, search_path: str) -> None:
    if not modules:
        return
    set_first_path(search_path)
    module = ""
    try:
        for module in modules.split(","):
            importlib.import_module(module)
    except BaseException as error:  # process boundary: the agent says so
        raise ImportError(f"importing {module} failed: {type(error).__name__}: {error}") from error
    if search_path in sys.path:
        sys.path.remove(search_path)  # the script's own folder takes its place
    set_title(["everstep-standby"])


def _take_work(fds: list[int]) -> tuple[str, str, list[str]]:
    """Its environment, folder and streams are this process's from now on; back come what to run, how, and arguments."""
    with open(fds[0], "rb") as file:
        file.seek(0)
        work = json.load(file)
    for number, fd in enumerate(fds[1:]):
        os.dup2(fd, number)
        os.close(fd)
    os.environ.clear()
    os.environ.update(work["environment"])
    os.chdir(work["cwd"])
    return work["run_as"], work["target"], work["args"]


def tell_problem(channel: socket.socket, text: str) -> None:
    with contextlib.suppress(OSError):  # nobody listens any more: so be it
        channel.send(PROBLEM + text.encode(errors="replace")[:PROBLEM_BYTES_MAX])


class _AwaitTorch:
    """The first of sys.meta_path, until the script imports torch. It finds nothing."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._pid = os.getpid()
        self._before = dict(os.environ)

    def find_spec(self, name: str, *_: object) -> importlib.machinery.ModuleSpec | None:
        if name.startswith("torch."):  # from within torch: others only ask whether there is one
            sys.meta_path.remove(self)
            if os.getpid() == self._pid:  # not in a child: it may have other variables
                before, now = self._before, os.environ
                _say_imported(
                    self._channel, [n for n in {*before, *now} if before.get(n) != now.get(n)]
                )
            self._channel.close()
        return None


def _say_imported(channel: socket.socket, changed: list[str]) -> None:
    with contextlib.suppress(OSError):
        channel.send(IMPORTED + json.dumps(changed).encode())


def run(channel: socket.socket, run_as: str, target: str, args: list[str]) -> None:
    """Become it. To be called with as little as can be on the stack; what it raises is for the interpreter itself.

    The caller unwinds and lets the interpreter finish: threads are joined, atexit runs, SystemExit sets the code.
    """
    set_title([sys.executable, "-u", *(["-m"] if run_as == MODULE else []), target, *args])
    if run_as != COMMAND:  # an exec would turn the signal into death
        show_stacks_on_request()
        faulthandler.enable(file=2)  # a crash in C shows the lines of Python that led there
    with contextlib.suppress(OSError):
        channel.send(GOING)
    if run_as == COMMAND:
        _exec(channel, [target, *args])
    # others write there, too
    if os.environ.get("LOCAL_WORLD_SIZE", "1") != "1" or "REPLICA_GROUP_ID" in os.environ:
        # `-u` would write a line and its end one after the other
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(line_buffering=True, write_through=False)
    if "torch" in sys.modules:  # an earlier start of this script has allowed for it
        _say_imported(channel, [])
        channel.close()
    else:
        sys.meta_path.insert(0, _AwaitTorch(channel))
    old_main, sys.modules["__main__"] = sys.modules["__main__"], types.ModuleType("__main__")
    namespace = vars(sys.modules["__main__"])
    namespace["__builtins__"] = builtins
    if sys.version_info < (3, 14):
        namespace["__annotations__"] = {}
    code = None
    # What the interpreter itself calls for `-m`; the public run_module takes the namespace away at its end.
    run_module_as_main = getattr(runpy, "_run_module_as_main")  # noqa: B009  # not in the stubs
    try:
        if run_as == MODULE:
            sys.argv = ["-m", *args]
            set_first_path(os.getcwd())
            as_module = target
        else:
            sys.argv = [target, *args]
            as_module = "" if _set_path_of_script(target) else "__main__"
            code = _load(target, namespace) if not as_module else None
    except BaseException as error:
        write_error(error, None)
        _show_without(error, None)
        raise
    # These two are called from here, so that their frames are the first below this one, which no traceback shows.
    try:
        if code is not None:
            exec(code, namespace)
        else:
            run_module_as_main(as_module, as_module != "__main__")
    except BaseException as error:
        of_script = error.__traceback__.tb_next if error.__traceback__ else None
        write_error(error, of_script)
        _show_without(error, of_script)
        raise
    if code is not None:
        _forget_file(namespace)
    del old_main  # kept so long: frames below this one run in it


def _renew() -> None:
    """In each forked child of the worker: die with the worker, unless a thread forked that may end before."""
    global _me
    (parent, main_thread), _me = _me, (os.getpid(), threading.get_ident())
    if _me[1] == main_thread:
        # The signal comes when the forking *thread* ends; of a thread other than the main one that is no evidence.
        with contextlib.suppress(OSError):
            die_with_parent(parent)


def _exec(channel: socket.socket, command: list[str]) -> None:
    # Python ignores these two, and an exec hands that on.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    try:
        # the channel closes with it: that is how the agent learns of success
        os.execvp(command[0], command)
    except (OSError, ValueError) as error:
        hint = ""
        if isinstance(error, PermissionError):
            hint = f"; make it executable: {shell_command('chmod', '+x', command[0])}"
        tell_problem(channel, f"{command[0]}: {error}{hint}")
        os._exit(NOT_RUN)


def _set_path_of_script(target: str) -> bool:
    """As the interpreter does. Whether it is a file of code; else a folder or archive with a `__main__` in it."""
    if os.path.isdir(target) or (not target.endswith(".py") and _is_archive(target)):
        # in spite of -P: it is where `__main__` is found
        sys.path.insert(0, os.path.abspath(target))
        return False
    set_first_path(os.path.dirname(os.path.realpath(target)))
    return True


def _is_archive(target: str) -> bool:
    import zipfile

    return zipfile.is_zipfile(target)


def set_first_path(folder: str) -> None:
    if not getattr(sys.flags, "safe_path", False):
        sys.path.insert(0, folder)


def _load(target: str, namespace: dict[str, object]) -> types.CodeType:
    path = os.path.abspath(target)
    with io.open_code(path) as file:
        source = file.read()
    loader = importlib.machinery.SourceFileLoader("__main__", path)
    namespace |= {"__file__": path, "__cached__": None, "__loader__": loader}
    return compile(source, path, "exec", dont_inherit=True)


def _forget_file(namespace: dict[str, object]) -> None:
    """As the interpreter does, once a script is through: what runs at exit does not see these."""
    namespace.pop("__file__", None)
    namespace.pop("__cached__", None)


def _show_without(error: BaseException, stripped: types.TracebackType | None) -> None:
    """Have the interpreter show this exception, when it gets there, with `stripped` for a traceback."""
    if isinstance(error, SystemExit):
        return
    shown_by = getattr(sys, "excepthook", sys.__excepthook__)

    def hook(
        kind: type[BaseException], value: BaseException, _: types.TracebackType | None
    ) -> None:
        sys.excepthook = shown_by
        value.__traceback__ = sys.last_traceback = stripped
        try:
            if not was_shown_before(value):
                shown_by(kind, value, stripped)
        finally:
            _forget_file(vars(sys.modules["__main__"]))

    sys.excepthook = hook


def set_title(command: list[str]) -> None:
    """What `ps` shows, written over the arguments that the process was started with; cut to the room there is."""
    sys.orig_argv[:] = command
    with contextlib.suppress(OSError, ValueError, IndexError):
        with open("/proc/self/stat", encoding="utf-8", errors="replace") as file:
            fields = file.read().rpartition(")")[2].split()
        start, end = int(fields[45]), int(fields[46])  # arg_start and arg_end, 48 and 49 in proc(5)
        if 0 < start < end:
            title = b"\0".join(os.fsencode(word) for word in command)[: end - start - 1]
            ctypes.memmove(start, title.ljust(end - start, b"\0"), end - start)
