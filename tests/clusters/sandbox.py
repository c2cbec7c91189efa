"""Runs a command as a container engine would, but without an image, by Debian's `bubblewrap`.

The command is process 1, and has its own root, users and host name. That root is empty but for
this machine's /usr and /etc, and what the caller binds into it.
"""

import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

SYSTEM = ("/usr", "/etc", "/bin", "/sbin", "/lib", "/lib64")


def python_folders() -> list[str]:
    """Return the folders that this Python needs to run Everstep."""
    folders = {sys.base_prefix, sys.prefix, *filter(None, sys.path)}
    return sorted(folder for folder in folders if Path(folder).is_dir())


def sandboxed(
    command: Iterable[str],
    *,
    user: int,
    folder: str,
    writable: Mapping[str, Path],
    read_only: Mapping[str, Path],
    has_read_only_root: bool,
    hostname: str = "container",
) -> list[str]:
    """Return the words that run the command in `folder`. The mappings go from inside to outside."""
    words = ["bwrap", "--die-with-parent", "--as-pid-1", "--unshare-pid", "--unshare-ipc"]
    words += ["--unshare-uts", "--hostname", hostname, "--chdir", folder]
    words += ["--unshare-user", "--uid", str(user), "--gid", str(user), "--cap-drop", "ALL"]
    words += ["--proc", "/proc", "--dev", "/dev", "--dir", "/tmp"]
    for place in SYSTEM:
        words += ["--ro-bind-try", place, place]
    for place, source in writable.items():
        words += ["--bind", str(source), place]
    # These come last, since a checkout may lie below /tmp.
    for place, source in read_only.items():
        words += ["--ro-bind", str(source), place]
    if has_read_only_root:
        words += ["--remount-ro", "/"]
    return [*words, "--", *command]
