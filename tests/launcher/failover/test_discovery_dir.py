"""Agents without workers find their job through the file in `--discovery-dir`, on loopback."""

import logging
import os
import socket
from pathlib import Path

import pytest

from everstep.core.failover.cluster_inputs import ClusterConfig
from everstep.core.failover.messages import Peer
from everstep.errors import ConfigError
from everstep.launcher.hosting.embedded import lighthouse_settings, target_of
from everstep.launcher.hosting.listed_nodes import ListedNodes
from everstep.lighthouse.failover import FailoverNode
from everstep.link.discovery import local_lighthouses
from everstep.link.discovery.nodes_file import NodesFile, NodesFileFailed
from tests.launcher.failover.local_agents import DEADLINE_S, agents
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

__all__ = ["agents"]


def until_listed(file, *accesses):
    def is_listed():
        try:
            return {f"http://{node}" for node in file.read()} == {each.url for each in accesses}
        except NodesFileFailed:
            return False

    wait_until(is_listed, DEADLINE_S, every_s=0.05)


def test_a_node_with_an_empty_disk_finds_the_job_whose_first_node_is_gone(agents, tmp_path, caplog):
    folder = f"file://{tmp_path}/not/yet"
    file = NodesFile(folder, "job", agents.endpoint)
    options = f"--replica-groups auto --discovery-dir {folder}"
    first, second = agents.start(options), agents.start(options)
    until_listed(file, first, second)
    agents.end(first)
    for memory in local_lighthouses.newest_files("*.nodes"):
        memory.unlink()
    with caplog.at_level(logging.INFO, "everstep.launcher"):
        new = agents.start(f"{options} --rdzv-conf is_host=0")
    assert new.hosted.cluster_view().cluster == second.hosted.cluster_view().cluster
    assert f"new machines find this job through {file.url}" in caplog.text


@pytest.mark.soak
def test_a_node_that_looks_for_its_job_reads_the_file_again(agents, tmp_path):
    first, second = agents.start(), agents.start()
    agents.end(first)
    file = NodesFile(str(tmp_path), "job", agents.endpoint)
    listed = ListedNodes(file)
    with reserved_port() as port, listed.reading():
        config = ClusterConfig(me=Peer("new", f"127.0.0.1:{port}"), endpoints=(agents.endpoint,))
        job = agents.settings()
        with socket.create_server(("127.0.0.1", port)) as listener:
            node = FailoverNode(
                config, listener, target_of(job, second.url), lighthouse_settings(job)
            )
            with node.running(), listed.serving(node):
                file.write((second.url.removeprefix("http://"),))
                wait_until(lambda: node.cluster_view().leader, DEADLINE_S, every_s=0.05)


@pytest.mark.parametrize(
    "content", [b"", b'{"nodes": ["a', b"[]", b'{"nodes": ["a"]}', b'{"nodes": ["a:70000"]}']
)
def test_a_damaged_file_is_an_error_and_not_an_empty_list(tmp_path, content):
    file = NodesFile(str(tmp_path), "job", "node0:29400")
    assert file.read() == ()
    Path(file.url).write_bytes(content)
    with pytest.raises(NodesFileFailed, match="cannot be read"):
        file.read()


def test_a_job_begins_in_spite_of_a_damaged_file_and_writes_it_anew(agents, tmp_path, caplog):
    file = NodesFile(str(tmp_path), "job", agents.endpoint)
    Path(file.url).write_text("rubbish")
    until_listed(file, agents.start(f"--replica-groups auto --discovery-dir {tmp_path}"))
    assert caplog.text.count("check --discovery-dir") == 1


@pytest.mark.soak
def test_a_storage_that_hangs_keeps_no_node_from_starting_or_ending(agents, tmp_path, caplog):
    path = NodesFile(str(tmp_path), "job", agents.endpoint).url
    os.mkfifo(path)
    agents.end(agents.start(f"--replica-groups auto --discovery-dir {tmp_path}"))
    assert "does not answer yet" in caplog.text
    # This lets the thread go that waits for the file.
    os.close(os.open(path, os.O_RDWR))


def test_jobs_of_other_names_or_endpoints_share_the_folder(tmp_path):
    NodesFile(str(tmp_path), "job", "node0:29400").write(("node1:29400",))
    assert NodesFile(f"{tmp_path}/", "job", "NODE0:29400").read() == ("node1:29400",)
    assert NodesFile(str(tmp_path), "other", "node0:29400").read() == ()
    assert NodesFile(str(tmp_path), "job", "node5:29400").read() == ()


def test_a_url_that_fsspec_does_not_know_is_refused_at_the_start(agents):
    with pytest.raises(ConfigError, match="install fsspec's package for it"):
        agents.start("--replica-groups auto --discovery-dir nosuch://bucket")
