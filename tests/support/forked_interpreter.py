"""Does in a forked process what `python ARGUMENTS` does before and after its program.

If the command or the environment asks for something that only a new interpreter can do, the process
executes one. These differences remain, and a test that depends on one needs the marker `cold`:

- torch and Everstep are imported before the program's first line.
- Threads are joined, exit handlers run and files are flushed, but no object is finalized.
- All processes of one server have the same hash seed, and the same /proc/PID/environ.
"""

import atexit
import builtins
import contextlib
import ctypes
import dataclasses
import fcntl
import gc
import importlib
import importlib.machinery
import io
import os
import resource
import runpy
import signal
import sys
import tempfile
import threading
import time
import types
import warnings
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NoReturn

import everstep

PRELOADED = (
    *("torch._dynamo", "numpy.random", "everstep.cli", "everstep.launcher.run"),
    # Nearly every job imports these when it first needs them.
    *("encodings.idna", "torch.utils.serialization", "fsspec.implementations.local"),
    "everstep.replica_groups.engine.joining.catching_up",
    "everstep.replica_groups.engine.loop.guessed_loop.guesser",
)
# These modules start workers when they are run with -m.
LAUNCHERS = (
    "everstep",
    "everstep.cli",
    "tests.support.kit.agents",
    "tests.memory.tiny_jobs",
    "torch.distributed.run",
)
# Variables with these prefixes may be read when Python starts or torch is imported...
READ_EARLY = ("PYTHON", "LD_", "LANG", "LC_", "TZ", "MALLOC_", "OMP_", "MKL_", "TORCH_", "PYTORCH_")
# ...except for these.
APPLIED_AFTER_FORK = ("OMP_NUM_THREADS", "TORCH_CPP_LOG_LEVEL", "PYTHONUNBUFFERED")
READ_LATE = ("PYTHONPATH", "TORCH_NCCL_", "TORCH_FR_", "TORCH_DISABLE_SHARE_", *APPLIED_AFTER_FORK)
# An agent sets this for its workers, and the server's own seed serves the same purpose.
HASH_SEED = ("PYTHONHASHSEED", "0")
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_CORE, resource.RLIMIT_AS)
SIGNALS = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM, signal.SIGQUIT)
MADV_COLLAPSE = 25

# Whether this process, or an ancestor that it was forked from, has come from the server.
is_forked = False


@dataclasses.dataclass(frozen=True)
class Request:
    """A command, with what a new process would inherit from its parent."""

    command: list[str]
    environment: dict[str, str]
    cwd: str
    descriptor_numbers: list[int]
    has_own_session: bool
    limits: list[tuple[int, int]]
    ignored_signals: list[int]

    @classmethod
    def from_this_process(cls, command, environment, cwd, descriptor_numbers, has_own_session):
        environment = os.environ if environment is None else environment
        return cls(
            command=list(map(os.fsdecode, command)),
            environment={name: os.fsdecode(value) for name, value in environment.items()},
            cwd=os.path.abspath(cwd or "."),
            descriptor_numbers=descriptor_numbers,
            has_own_session=has_own_session,
            limits=list(map(resource.getrlimit, LIMITS)),
            ignored_signals=[it for it in SIGNALS if signal.getsignal(it) is signal.SIG_IGN],
        )

    def apply_to_this_process(self) -> None:
        if self.has_own_session:
            os.setsid()
        os.chdir(self.cwd)
        set_title(self.command)
        for kind, limit in zip(LIMITS, self.limits, strict=True):
            resource.setrlimit(kind, limit)
        for number in SIGNALS:
            default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
            signal.signal(number, signal.SIG_IGN if number in self.ignored_signals else default)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())


def set_title(command: list[str]) -> None:
    # Processes that run an earlier release also import this file, and may lack that module.
    from everstep.launcher import script

    script.set_title(command)


def preload() -> None:
    gc.disable()
    for name in PRELOADED:
        importlib.import_module(name)
    for name in everstep.__all__:
        getattr(everstep, name)
    # No forked process then searches these objects, which would copy their pages.
    gc.freeze()
    gc.enable()
    _keep_torchs_operators_at_exit()
    _use_huge_pages()


def _keep_torchs_operators_at_exit() -> None:
    """Spare each process the 50 ms in which torch's exit handlers unregister its operators."""
    for finalizer, entry in list(weakref.finalize._registry.items()):
        if entry.func.__module__ == "torch.library":
            finalizer.atexit = False


def _use_huge_pages() -> None:
    """Make a fork and an exit four times as fast, since both take time for each page.

    A kernel that cannot do this returns an error, and the pages stay as they are.
    """
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions, _, _, inode, *name = line.split()
        if permissions == "rw-p" and inode == "0" and name != ["[stack]"]:
            start, end = (int(it, 16) for it in addresses.split("-"))
            madvise(start, end - start, MADV_COLLAPSE)


def run(
    request: Request, descriptors: Sequence[int], before_launcher: Callable[[], None]
) -> NoReturn:
    """Run the request's command, and exit with its code."""
    global is_forked
    is_forked = True
    _renumber(descriptors, request.descriptor_numbers)
    arguments = request.command[1:]
    is_unbuffered = bool(request.environment.get("PYTHONUNBUFFERED"))
    while arguments[:1] == ["-u"]:
        is_unbuffered = True
        del arguments[0]
    if _needs_new_interpreter(arguments, request.environment):
        os.execve(sys.executable, request.command, request.environment)

    code = 0
    try:
        _open_streams(is_unbuffered)
        _set_environment(arguments, request.environment)
        _repeat_initialization()
        if arguments[0] == "-m" and arguments[1] in LAUNCHERS:
            before_launcher()
        _run_program(arguments)
    except SystemExit as exited:
        if isinstance(exited.code, int):
            code = exited.code & 0xFF
        elif exited.code is not None:
            print(exited.code, file=sys.stderr)
            code = 1
    except BaseException as error:
        code = -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
        sys.last_type, sys.last_value, sys.last_traceback = sys.exc_info()
        sys.excepthook(*sys.exc_info())
    finally:
        _exit(code)


def _renumber(descriptors: Sequence[int], numbers: Sequence[int]) -> None:
    # A descriptor may have the number that another one is to get.
    first_free = max(*descriptors, *numbers) + 1
    copies = [fcntl.fcntl(it, fcntl.F_DUPFD, first_free) for it in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)


def _needs_new_interpreter(arguments: Sequence[str], environment: Mapping[str, str]) -> bool:
    program = arguments[0] if arguments else ""
    is_script = program.endswith(".py") and os.path.isfile(program)
    if program not in ("-c", "-m") and not is_script:
        return True
    changed = {name for name, _ in (environment.items() ^ os.environ.items()) - {HASH_SEED}}
    if any(name.startswith(READ_EARLY) and not name.startswith(READ_LATE) for name in changed):
        return True
    return any(map(_replaces_imported_module, [_first_path(arguments), *_python_path(environment)]))


def _replaces_imported_module(directory: str) -> bool:
    """Return whether a new interpreter would import other code, such as an earlier release."""
    if not os.path.isdir(directory or "."):
        # It may be an archive.
        return os.path.exists(directory)
    for entry in Path(directory).absolute().iterdir():
        if entry.stem in sys.modules or entry.stem == "sitecustomize":
            source = entry if entry.suffix == ".py" else entry / "__init__.py"
            imported = getattr(sys.modules.get(entry.stem), "__file__", None)
            if source.exists() and not (imported and source.samefile(imported)):
                return True
    return False


def _first_path(arguments: Sequence[str]) -> str:
    of_script = os.path.dirname(os.path.realpath(arguments[0]))
    return {"-c": "", "-m": os.getcwd()}.get(arguments[0], of_script)


def _python_path(environment: Mapping[str, str]) -> list[str]:
    entries = environment.get("PYTHONPATH", "").split(os.pathsep)
    return [os.path.abspath(entry) for entry in entries if entry]


def _open_streams(is_unbuffered: bool) -> None:
    """Initialize the streams again in place, since torch's log handlers refer to them."""
    for number, stream in enumerate((sys.__stdin__, sys.__stdout__, sys.__stderr__)):
        is_raw = is_unbuffered and number > 0
        file = os.fdopen(number, "wb" if number else "rb", 0 if is_raw else -1, closefd=False)
        stream.__init__(
            file,
            encoding=stream.encoding,
            errors=stream.errors,
            newline="\n",
            line_buffering=not is_raw and (number == 2 or file.isatty()),
            write_through=is_raw,
        )
    sys.stdin = sys.__stdin__


def _set_environment(arguments: Sequence[str], environment: Mapping[str, str]) -> None:
    # Python's own entries begin with the archive of its standard library.
    archive = f"python{sys.version_info.major}{sys.version_info.minor}.zip"
    first_own = [os.path.basename(entry) for entry in sys.path].index(archive)
    sys.path[:first_own] = [_first_path(arguments), *_python_path(environment)]
    os.environ.clear()
    os.environ.update(environment)


def _repeat_initialization() -> None:
    """Renew what the imports have taken from the environment, the clock, or a random source."""
    import numpy
    import torch

    from everstep.launcher.config import launched
    from everstep.monitor import beats

    tempfile.tempdir = None
    launched._STARTED_AT = time.time()
    # A fork switches heartbeats off, since the child is usually a worker of a DataLoader.
    beats.here._on_first_use = beats.attach
    # With one seed all ranks would begin with equal weights, which would hide a missing broadcast.
    torch.default_generator.seed()
    numpy.random.seed()
    if threads := os.environ.get("OMP_NUM_THREADS"):
        torch.set_num_threads(int(threads))
    if "TORCH_CPP_LOG_LEVEL" in os.environ:
        # This is c10::initLogging(), which has no binding.
        ctypes.CDLL(torch._C.__file__)["_ZN3c1011initLoggingEv"]()


def _run_program(arguments: Sequence[str]) -> None:
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    main.__builtins__ = builtins
    match arguments:
        case ["-c", source, *rest]:
            sys.argv = ["-c", *rest]
            exec(compile(source, "<string>", "exec"), vars(main))
        case ["-m", module, *rest]:
            sys.argv = ["-m", *rest]
            warnings.filterwarnings("ignore", ".* found in sys.modules", module="runpy")
            runpy._run_module_as_main(module)
        case [script, *_]:
            sys.argv = list(arguments)
            main.__file__ = os.path.abspath(script)
            main.__loader__ = importlib.machinery.SourceFileLoader("__main__", main.__file__)
            exec(compile(Path(script).read_bytes(), main.__file__, "exec"), vars(main))


def _exit(code: int) -> NoReturn:
    """Exit with the code, or by the signal if it is negative."""
    try:
        threading._shutdown()
        atexit._run_exitfuncs()
        kinds = (io.TextIOWrapper, io.BufferedWriter)
        for file in (sys.stdout, sys.stderr, *(it for it in gc.get_objects() if type(it) in kinds)):
            with contextlib.suppress(OSError, ValueError):
                file.flush()
        if code < 0:
            signal.signal(-code, signal.SIG_DFL)
            signal.raise_signal(-code)
    finally:
        os._exit(code)
