"""Sends requests to an etcd cluster, and explains the setups of etcd that cannot work.

etcd.py uses this client to store the jobs' state and to elect a lighthouse. The client talks to
etcd's JSON *gateway*, which offers etcd's API over HTTP. In this file, a *member* is a server of
the etcd cluster, and not a replica group.
"""

import contextlib
import http.client
import json
import ssl
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from everstep.core.types import joined
from everstep.errors import ConfigError
from everstep.settings import addresses, spelling

# The timeout of a request to one member of the etcd cluster. After it the next member is asked.
REQUEST_TIMEOUT_S = 1.0
DEFAULT_PORT = 2379
# etcd's error messages when `auth enable` is on. These errors have no error code of their own.
LOGIN_ERRORS = ("user name is empty", "CommonName of client sending a request against gateway")
NO_LOGIN_ADVICE = (
    "Everstep cannot log in as an etcd user; use an etcd without `auth enable`, and have it "
    "require client certificates (&cert=FILE&key=FILE)"
)
# If a certificate restricts what it may be used for, it contains the bytes EXTENDED_KEY_USAGE. If
# use by a client is among the permitted uses, it also contains CLIENT_AUTH. These are the DER
# encodings of the X.509 object identifiers extendedKeyUsage and clientAuth.
EXTENDED_KEY_USAGE = bytes.fromhex("0603551d25")
CLIENT_AUTH = bytes.fromhex("06082b06010505070302")


class WrongSetup(OSError):
    """etcd is set up so that it refuses every request of a lighthouse. The text has the remedy."""


class _Reply(NamedTuple):
    status: int
    text: str
    # The server's certificate, in DER. It is empty without TLS.
    certificate: bytes


class Etcd:
    """A client of etcd that asks its members in turn until one answers. Any thread may use it."""

    def __init__(self, url: str) -> None:
        """Parse `url`, the value of --state. Raises ConfigError if it or a PEM file is invalid."""
        # urlsplit cannot be used here, since it fails on a list of bracketed (IPv6) hosts.
        scheme, _, rest = url.partition("://")
        place, _, query = rest.partition("?")
        # `where` is the URL's list of HOST:PORT, with its commas.
        self.where, _, path = place.partition("/")
        options = dict(parse_qsl(query, keep_blank_values=True))
        if "@" in self.where or {"user", "username", "password"} & set(options):
            # The error message omits the URL, since it may hold a password.
            raise ConfigError(
                f"--state: give etcd://HOST:PORT/PREFIX without a user: {NO_LOGIN_ADVICE}"
            )
        addresses.warn_of_missing_ports(self.where, DEFAULT_PORT, "--state")
        members = [_host_and_port(member) for member in self.where.split(",")]
        self._members = [member for member in members if member is not None]
        unknown_options = set(options) - {"ca", "cert", "key"}
        if scheme.lower() != "etcd" or None in members or unknown_options:
            raise ConfigError(
                f"--state {url}: give etcd://HOST:PORT/PREFIX, with a comma between several "
                "HOST:PORT; if etcd uses TLS, add ?ca=FILE, and &cert=FILE&key=FILE if it asks "
                "for a certificate"
            )
        self.prefix = path.strip("/") or "everstep"
        files = {name: spelling.path(file) for name, file in options.items()}
        self._tls = _tls(files) if files else None
        self._has_certificate = "cert" in files

    def call(self, method: str, body: dict[str, Any]) -> dict[str, Any]:
        """Call a method of the gateway, and return its answer.

        Raises OSError if no member answers, or if etcd refuses. The request may have been executed
        all the same.
        """
        errors = []
        for member in tuple(self._members):
            try:
                return self._call_member(member, method, body)
            except OSError as error:
                errors.append(error)
                if self._members[0] == member:
                    # Move this member to the end, so that the next call does not wait for it.
                    self._members = [*self._members[1:], member]
        # Raise WrongSetup only if every member failed that way. Other errors may be temporary.
        temporary = [error for error in errors if not isinstance(error, WrongSetup)]
        raise (temporary or errors)[-1]

    def _call_member(
        self, member: tuple[str, int], method: str, body: dict[str, Any]
    ) -> dict[str, Any]:
        where = joined(member)
        reply = self._request(member, "POST", f"/v3/{method}", json.dumps(body))
        if reply.status != http.client.OK and any(text in reply.text for text in LOGIN_ERRORS):
            raise WrongSetup(f"etcd at {where} requires a user login: {NO_LOGIN_ADVICE}")
        try:
            answer: dict[str, Any] = json.loads(reply.text)
        except ValueError as error:
            raise OSError(f"the server at {where} is not etcd: {error!r}") from error
        if reply.status == http.client.OK:
            return answer
        if self._gateway_is_locked_out(member, reply):
            raise WrongSetup(
                f"etcd at {where} asks for client certificates, and its JSON gateway presents "
                "the server's certificate, which is not valid for clients: issue etcd's "
                "--cert-file with the extended key usages serverAuth and clientAuth"
            )
        raise OSError(f"{where} says: {answer.get('message') or reply.status}")

    def _gateway_is_locked_out(self, member: tuple[str, int], reply: _Reply) -> bool:
        """Return whether a failed request is explained by the server's certificate.

        The JSON gateway is itself a client of etcd, and presents the server's certificate there.
        Suppose that etcd asks for client certificates, and the server's is not valid for clients.
        Then etcd rejects its own gateway, and every request gets the status 503. An unhealthy etcd
        answers 503 as well, but then /health fails too, which tells the two cases apart.
        """
        is_only_for_servers = (
            EXTENDED_KEY_USAGE in reply.certificate and CLIENT_AUTH not in reply.certificate
        )
        if reply.status != http.client.SERVICE_UNAVAILABLE or not is_only_for_servers:
            return False
        if not self._has_certificate:
            # etcd has answered a client without a certificate, so it asks for none.
            return False
        if "etcdserver:" in reply.text:
            # This error comes from etcd itself, so etcd has let its gateway in.
            return False
        return self._request(member, "GET", "/health", None).status == http.client.OK

    def _request(self, member: tuple[str, int], verb: str, path: str, body: str | None) -> _Reply:
        host, port = member
        connection = http.client.HTTPConnection(host, port, timeout=REQUEST_TIMEOUT_S)
        if self._tls is not None:
            connection = http.client.HTTPSConnection(
                host, port, timeout=REQUEST_TIMEOUT_S, context=self._tls
            )
        try:
            with contextlib.closing(connection):
                connection.request(verb, path, body)
                # `_gateway_is_locked_out` needs the certificate. Read it now, since `getresponse`
                # may close the socket.
                certificate = b""
                if isinstance(connection.sock, ssl.SSLSocket):
                    certificate = connection.sock.getpeercert(binary_form=True) or b""
                response = connection.getresponse()
                text = response.read().decode(errors="replace")
        except http.client.HTTPException as error:
            raise OSError(f"the server at {joined(member)} is not etcd: {error!r}") from error
        return _Reply(response.status, text, certificate)


def _host_and_port(text: str) -> tuple[str, int] | None:
    try:
        host, port = addresses.address(text)
    except ValueError:
        return None
    return host.lower(), port or DEFAULT_PORT


def _tls(options: dict[str, str]) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=options.get("ca"))
        if "cert" in options:
            context.load_cert_chain(options["cert"], options.get("key"))
    except OSError as error:  # includes ssl.SSLError
        raise ConfigError(
            f"--state: cannot load {', '.join(options.values())} as PEM files in ASCII: {error}"
        ) from error
    return context
