"""A stage's folder is where earlier releases have put it, and any valid name has one."""

import os
import urllib.parse

import pytest

from everstep.storage.later_loops import default_stage, loop_name
from everstep.storage.locations import stage_path
from tests.memory.stored_states import at, node_write, run


@pytest.mark.parametrize(
    ("location", "name"),
    [("/none", "a" * 100), ("/none", "あ" * 27 + "abcdef"), ("s3://bucket/run", "あ" * 100)],
)
def test_a_name_that_release_0_9_could_store_keeps_its_folder(location, name):
    assert stage_path(location, name) == f"{location}/stage-{urllib.parse.quote(name, safe='')}"


def test_a_long_name_keeps_its_folder_unless_that_is_known_not_to_exist(tmp_path):
    """A mounted bucket may have the folder. No disk can, so this link makes the lookup fail."""
    mount = tmp_path / "mount"
    mount.symlink_to(mount)

    assert stage_path(str(mount), "あ" * 100) == f"{mount}/stage-{'%E3%81%82' * 100}"


def test_the_longest_name_means_its_last_loop_as_any_other_does(tmp_path):
    name = "😀" * 100
    for stage in (name, loop_name(name, 2), loop_name(f"{name[:50]}x{name[51:]}", 3)):
        folder = stage_path(str(tmp_path), stage)
        os.mkdir(folder)
        run(node_write(folder, at(3)))

    assert default_stage(str(tmp_path), name) == loop_name(name, 2)
