"""Reads and checks the job token, the secret that a job's processes share.

`job_token` in config.py decides where the token comes from: an argument, a file or a variable.
"""

import os
import stat
from pathlib import Path

from everstep.core.commands import shell_command
from everstep.errors import ConfigError
from everstep.settings import spelling

TOKEN_BYTES_MIN = 8
TOKEN_BYTES_MAX = 4096
# At most this much of a token file is read, which leaves room for the blanks around a token.
TOKEN_FILE_BYTES_MAX = 8 * TOKEN_BYTES_MAX

_HOW_TO_MAKE_ONE = "(umask 077; head -c 32 /dev/urandom | base64 > token)"


def check_token(name: str, token: bytes | None) -> None:
    """Raise ConfigError for a token of the wrong length. The message never shows the token."""
    if token is not None and not TOKEN_BYTES_MIN <= len(token) <= TOKEN_BYTES_MAX:
        raise ConfigError(
            f"{name} has {len(token)} bytes; a job token has {TOKEN_BYTES_MIN} to "
            f"{TOKEN_BYTES_MAX}. Make one with: {_HOW_TO_MAKE_ONE}"
        )


def read_token_file(path: Path) -> bytes:
    """Return the token in the file.

    Raises ConfigError if the file is unreadable, is accessible to other users, or holds no valid
    token.
    """
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            content = file.read(TOKEN_FILE_BYTES_MAX)
    except OSError as error:
        raise ConfigError(f"token file {path} cannot be read: {error.strerror}") from error
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        remedy = shell_command("chmod", "600", path.absolute())
        raise ConfigError(f"token file {path} has mode {mode:04o}, so others can read it: {remedy}")
    return token_in(content, f"token file {path}")


def token_in(content: bytes, name: str) -> bytes:
    """Return the token in this UTF-8 text. Raises ConfigError, with `name`, if there is none."""
    not_text = (
        f"{name} is not plain UTF-8 text. Save it as UTF-8, or give the whole job a new token: "
        f"{_HOW_TO_MAKE_ONE}"
    )
    try:
        text = content.decode("utf-8-sig").replace("\r\n", "\n").strip()
    except UnicodeDecodeError:
        # The error is not chained, since it holds the token.
        raise ConfigError(not_text) from None
    if not "".join(text.split()).isprintable():
        raise ConfigError(not_text)
    # It is not known whether the job's other processes count the quotes as part of the token.
    if spelling.unquoted(text) != text:
        raise ConfigError(f"{name} has quotes around the token: remove them")
    check_token(name, text.encode())
    return text.encode()
