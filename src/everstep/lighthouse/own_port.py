"""Binds the lighthouse's port and loads its TLS certificate, or tells the operator why it cannot.

app.py does both first when a lighthouse starts. listener.py later serves the bound socket.
"""

import errno
import socket
import ssl

from everstep.errors import ConfigError
from everstep.settings.config import LighthouseSettings


class CannotListen(ConfigError):
    """The lighthouse cannot listen on its address. `problem` is the message without the remedy."""

    def __init__(self, problem: str, remedy: str = "") -> None:
        super().__init__(f"{problem}: {remedy}" if remedy else problem)
        self.problem = problem


def bind_socket(settings: LighthouseSettings) -> socket.socket:
    """Return a socket that is bound, but does not listen yet.

    Binding shows at once whether the port is in use. Listening comes later, because a lighthouse
    must refuse connections while it waits for its election in etcd.
    """
    family = socket.AF_INET6 if ":" in settings.bind else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((settings.bind, settings.port))
        sock.setblocking(False)
    except OSError as error:
        sock.close()
        raise cannot_listen(error, settings) from error
    return sock


def cannot_listen(error: OSError, settings: LighthouseSettings) -> CannotListen:
    if error.errno == errno.EADDRINUSE:
        return CannotListen(
            f"port {settings.port} of {settings.bind} is in use",
            "choose another with --port (0 takes any free one), or stop the process that uses it",
        )
    return CannotListen(f"cannot listen on {settings.bind} port {settings.port}: {error.strerror}")


def tls_context(settings: LighthouseSettings) -> ssl.SSLContext | None:
    """Return the server's TLS context, or None if the lighthouse is to speak plain HTTP."""
    if settings.tls_cert is None or settings.tls_key is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(settings.tls_cert, settings.tls_key)
    except OSError as error:  # includes ssl.SSLError
        raise ConfigError(
            f"--tls-cert {settings.tls_cert} and --tls-key {settings.tls_key} are not a valid "
            f"pair of PEM files in ASCII: {error}"
        ) from error
    return context
