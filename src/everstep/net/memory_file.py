"""Makes a file without a name, whose descriptor can be handed to another process."""

import os
import tempfile


def memory_file(name: str) -> int:
    """Return the descriptor of an empty file that lives as long as somebody has it open.

    `name` appears only in /proc. A child that executes another program does not inherit the file.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, os.MFD_CLOEXEC)
    # Python builds for an old C library, such as conda's Python, lack `os.memfd_create`.
    with tempfile.TemporaryFile(prefix=name) as file:
        return os.dup(file.fileno())
