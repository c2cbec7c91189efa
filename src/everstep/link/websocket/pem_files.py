"""Loads TLS certificates and keys from PEM files.

OpenSSL needs ASCII with line feeds. A file in another encoding is converted in memory first.
"""

import contextlib
import os
import ssl
from collections.abc import Iterator
from pathlib import Path

from everstep.net.memory_file import memory_file
from everstep.settings import spelling

FILE_BYTES_MAX = 16 << 20


def trusting(authorities: str | Path | None) -> ssl.SSLContext:
    """Return a client's TLS context that trusts the CA file `authorities`, or the system's CAs.

    Raises OSError if the file cannot be loaded.
    """
    if not authorities:
        return ssl.create_default_context()
    with _for_openssl(authorities) as path:
        return ssl.create_default_context(cafile=path)


def load_certificate(
    context: ssl.SSLContext, certificate: str | Path, key: str | Path | None
) -> None:
    """Load a certificate and its key into the context. With no `key`, both are in one file.

    Raises OSError if they cannot be loaded.
    """
    with (
        _for_openssl(certificate) as certificate_path,
        _for_openssl(key or certificate) as key_path,
    ):
        context.load_cert_chain(certificate_path, key_path)


@contextlib.contextmanager
def _for_openssl(path: str | Path) -> Iterator[str]:
    """Yield a path that OpenSSL can read: the given one, or that of a plain copy in memory.

    A file may need the copy because PowerShell's `>` writes UTF-16, for example.
    """
    content = b""
    # A pipe can be read only once, so we do not read it. `content` then stays empty, which leads to
    # no conversion below, and OpenSSL gets the given path.
    if os.path.isfile(path):
        with open(path, "rb") as file:
            content = file.read(FILE_BYTES_MAX)
    try:
        lines = spelling.decoded(content).splitlines()
    except UnicodeDecodeError:
        lines = []
    plain = "\n".join(line.strip() for line in lines if line.strip()).encode()
    needs_conversion = bool(plain) and plain != content.strip()
    # An encrypted key in the old PEM format has header lines, and needs an empty line after them.
    # The conversion would remove that line, so such a file is left as it is.
    is_old_style_encrypted_key = b"Proc-Type:" in plain
    if not needs_conversion or is_old_style_encrypted_key:
        yield str(path)
        return
    with open(memory_file("everstep-pem"), "wb") as copy:
        copy.write(plain + b"\n")
        copy.flush()
        yield f"/proc/self/fd/{copy.fileno()}"
