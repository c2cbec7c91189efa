"""The kernel's count of the processes that it has killed for lack of memory."""

from everstep.net import memory_file


def test_the_count_is_found_at_the_root_of_a_containers_cgroups(tmp_path):
    assert memory_file.oom_kills(tmp_path) == 0
    (tmp_path / "memory").mkdir()
    for name in ("memory.events", "memory/memory.oom_control"):
        (tmp_path / name).write_text("oom 1\noom_kill 3\n")
    assert memory_file.oom_kills(tmp_path) == 3
