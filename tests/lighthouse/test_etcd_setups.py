"""A real etcd that is set up so that no lighthouse can use it: the lighthouse says so, and exits."""

import json
import socket
import subprocess
import threading
import urllib.request
from pathlib import Path

import pytest

from everstep.errors import ConfigError
from everstep.lighthouse.etcd_client import Etcd
from tests.support.etcd import READY_S, RUN, free_ports
from tests.support.open_lighthouse import OPEN_LIGHTHOUSE
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until


def start_etcd(spawn: Spawner, folder: Path, scheme: str, *options: str) -> int:
    """Start a single member, and return its port once it serves."""
    port, peer_port = free_ports(2)
    client = f"{scheme}://127.0.0.1:{port}"
    peer = f"http://127.0.0.1:{peer_port}"
    urls = [f"--{kind}-client-urls={client}" for kind in ("listen", "advertise")]
    urls += [f"--{kind}-peer-urls={peer}" for kind in ("listen", "initial-advertise")]
    arguments = [f"--data-dir={folder}/etcd", f"--initial-cluster=default={peer}", *urls, *options]
    etcd = spawn(["-c", RUN, *arguments], until_teardown=True)
    wait_until(lambda: "ready to serve client requests" in etcd.stderr_path.read_text(), READY_S)
    return port


def start_lighthouse(spawn: Spawner, state: str, *, until_teardown: bool = False) -> Spawned:
    command = [*OPEN_LIGHTHOUSE, "--port=0", f"--state={state}"]
    return spawn(command, until_teardown=until_teardown)


def certificate(folder: Path, name: str, usages: str = "") -> None:
    """Make NAME.pem and NAME.key. With `usages`, ca.pem signs it."""
    command = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -days 1"
    command += f" -keyout {name}.key -out {name}.pem"
    if usages:
        command += " -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE"
        command += f" -addext subjectAltName=IP:127.0.0.1 -addext extendedKeyUsage={usages}"
    else:
        command += " -addext keyUsage=keyCertSign"
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)


def etcd_that_asks_for_certificates(spawn: Spawner, folder: Path, usages: str) -> str:
    """Return the --state for an etcd whose own certificate has these usages."""
    certificate(folder, "ca")
    certificate(folder, "server", usages)
    certificate(folder, "client", "clientAuth")
    files = (f"--cert-file={folder}/server.pem", f"--key-file={folder}/server.key")
    trust = ("--client-cert-auth", f"--trusted-ca-file={folder}/ca.pem")
    port = start_etcd(spawn, folder, "https", *files, *trust)
    query = f"ca={folder}/ca.pem&cert={folder}/client.pem&key={folder}/client.key"
    return f"etcd://127.0.0.1:{port}/everstep?{query}"


@pytest.mark.extra
def test_a_lighthouse_leads_with_a_client_certificate(spawn: Spawner, tmp_path: Path) -> None:
    state = etcd_that_asks_for_certificates(spawn, tmp_path, "serverAuth,clientAuth")
    assert start_lighthouse(spawn, state, until_teardown=True).expect_line("listening on")


@pytest.mark.extra
def test_a_server_certificate_that_is_not_for_clients_is_named(
    spawn: Spawner, tmp_path: Path
) -> None:
    state = etcd_that_asks_for_certificates(spawn, tmp_path, "serverAuth")
    lighthouse = start_lighthouse(spawn, state)
    assert lighthouse.wait() == 90
    assert "usages serverAuth and clientAuth" in lighthouse.stderr_path.read_text()


@pytest.mark.extra
def test_an_etcd_with_users_is_refused(spawn: Spawner, tmp_path: Path) -> None:
    port = start_etcd(spawn, tmp_path, "http")
    for method, body in (
        ("user/add", {"name": "root", "password": "of this test"}),
        ("role/add", {"name": "root"}),
        ("user/grant", {"user": "root", "role": "root"}),
        ("enable", {}),
    ):
        url = f"http://127.0.0.1:{port}/v3/auth/{method}"
        urllib.request.urlopen(url, json.dumps(body).encode(), timeout=READY_S).close()
    lighthouse = start_lighthouse(spawn, f"etcd://127.0.0.1:{port}/everstep")
    assert lighthouse.wait() == 90
    assert "without `auth enable`" in lighthouse.stderr_path.read_text()


@pytest.mark.parametrize("url", ["etcd://root:secret@h/x", "etcd://h/x?user=root&password=secret"])
def test_a_password_in_the_address_is_refused_and_not_repeated(url: str) -> None:
    with pytest.raises(ConfigError, match="cannot log in as an etcd user") as refused:
        Etcd(url)
    assert "secret" not in str(refused.value)


def test_a_server_that_is_not_etcd_is_named_as_its_ipv6_address_is_typed() -> None:
    try:
        listener = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this machine has no IPv6 on loopback")
    listener.settimeout(READY_S)

    def answer_with_another_protocol() -> None:
        with listener, listener.accept()[0] as connection:
            connection.sendall(b"SSH-2.0\r\n")
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(4096):
                pass

    address = f"[::1]:{listener.getsockname()[1]}"
    server = threading.Thread(target=answer_with_another_protocol)
    server.start()
    with pytest.raises(OSError, match="is not etcd") as refused:
        Etcd(f"etcd://{address}/everstep").call("kv/range", {})
    server.join()
    assert f"the server at {address} is" in str(refused.value)
