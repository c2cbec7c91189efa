"""A job with a range of nodes shrinks and grows from memory, or keeps its size.

This tests what docs/guides/resize.md describes.
"""

import random
import signal

import pytest

from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.memory.resizing.jobs import DECLARED
from tests.support.kit.agents import stderr_of


def status_of(lighthouse):
    return job_status(LinkTarget(url=lighthouse.url, credentials=Credentials(job_id="default")))


def spares_of(lighthouse):
    return [it for group in status_of(lighthouse)["rendezvous"].values() for it in group["spares"]]


def shrink_and_grow(jobs, lighthouse):
    first, second = (jobs.add_node(lighthouse, "1:2") for _ in range(2))
    jobs.until_held(5, 2, first)
    jobs.power_off(second)
    jobs.release(5)
    jobs.until_held(9, 1, first)
    third = jobs.add_node(lighthouse, "1:2")
    jobs.until_held(13, 2, first)
    jobs.until(lambda: len(status_of(lighthouse)["summary"]["memory"]["resizes"]) == 2, first)
    memory = status_of(lighthouse)["summary"]["memory"]
    jobs.release(13)
    jobs.wait(first, third)

    assert memory["ranks"] == 2
    assert [(it["from"], it["to"]) for it in memory["resizes"]] == [(2, 1), (1, 2)]
    assert jobs.sizes() == [2, 1, 2]
    assert jobs.repeated_steps() == [1, 0]
    jobs.assert_undisturbed()


@pytest.mark.parametrize(
    ("kind", "directory"),
    [
        ("ddp", None),
        pytest.param("fsdp2", None, marks=pytest.mark.soak(release=True)),
        pytest.param("fsdp2", "stored", marks=pytest.mark.soak),
    ],
)
def test_a_job_shrinks_at_a_loss_and_grows_at_a_step_boundary(
    training, lighthouse, kind, directory
):
    options = {"meters_from": 0, "per_rank": DECLARED, "holds": [5, 9, 13]}
    shrink_and_grow(training(kind=kind, directory=directory, **options), lighthouse)


@pytest.mark.soak
def test_a_node_that_is_told_to_leave_costs_no_step(training, lighthouse):
    jobs = training(kind="zero", directory=None, holds=[5])
    first, second = (jobs.add_node(lighthouse, "1:2", ranks=2) for _ in range(2))
    jobs.until_held(5, 4, first)
    second.kill(signal.SIGTERM)
    jobs.wait(first)

    assert (jobs.sizes(), jobs.repeated_steps()) == ([4, 2], [0])
    jobs.assert_undisturbed()


@pytest.mark.soak
def test_nodes_may_have_different_numbers_of_ranks(training, lighthouse):
    jobs = training(directory=None, widths=[7, 300, 301, 1], holds=[5, 9, 13])
    first, second = (jobs.add_node(lighthouse, "1:2", ranks=it) for it in (1, 2))
    jobs.until_held(5, 3, first)
    jobs.power_off(second)
    jobs.release(5)
    jobs.until_held(9, 1, first)
    third = jobs.add_node(lighthouse, "1:2", ranks=3)
    jobs.until_held(13, 4, first)
    jobs.release(13)
    jobs.wait(first, third)

    assert jobs.sizes() == [3, 1, 4]
    jobs.assert_undisturbed()


@pytest.mark.soak(release=True)
def test_without_the_argument_a_new_node_is_a_spare_and_a_lost_one_is_awaited(training, lighthouse):
    jobs = training(resizable=False, holds=[3, 7])
    first, second = (jobs.add_node(lighthouse, "2:4", last_call_s=0.1) for _ in range(2))
    jobs.until_held(3, 2, first)
    jobs.until(lambda: "the job keeps its size of 2 node" in stderr_of(first), first)
    third = jobs.add_node(lighthouse, "2:4")
    jobs.until(lambda: spares_of(lighthouse), first)
    jobs.release(3)
    jobs.until_held(7, 2, first)
    fourth = jobs.add_node(lighthouse, "2:4")
    jobs.until(lambda: len(spares_of(lighthouse)) == 2, first)
    jobs.power_off(second)
    jobs.release(7)
    jobs.wait(first, third, fourth)

    assert (jobs.sizes(), len(jobs.attempts())) == ([2], 2)
    jobs.assert_undisturbed()


@pytest.mark.soak
def test_a_job_whose_ranks_have_come_to_differ_does_not_grow(training, lighthouse):
    jobs = training(meters_from=4, holds=[5, 9])
    first, second = (jobs.add_node(lighthouse, "2:3", last_call_s=0.1) for _ in range(2))
    jobs.until_held(5, 2, first)
    third = jobs.add_node(lighthouse, "2:3")
    jobs.until_held(9, 2, first)
    jobs.release(9)
    jobs.wait(first, second, third)

    assert "the job keeps its size, since" in stderr_of(first)
    assert jobs.sizes() == [2]
    jobs.assert_undisturbed()


@pytest.mark.soak
def test_a_loss_right_after_the_ranks_have_come_to_differ_is_awaited(training, lighthouse):
    jobs = training(meters_from=8, holds=[11])
    first, second = (jobs.add_node(lighthouse, "1:2") for _ in range(2))
    jobs.until_held(11, 2, first)
    jobs.power_off(second)
    jobs.release(11)
    jobs.until(lambda: "waiting for" in stderr_of(first).partition("keeps its size")[2], first)
    jobs.wait(first, jobs.add_node(lighthouse, "1:2"))

    assert jobs.sizes() == [2]
    jobs.assert_undisturbed()


@pytest.mark.soak
def test_thirty_losses_and_returns_change_no_result(training, lighthouse):
    """Some come while the ranks are still loading. Two such losses may need the directory."""
    chance = random.Random(0)
    jobs = training(kind="fsdp2", epochs=20, every_steps=1).run(4, stop=2)
    jobs.options["has_limit"] = True
    limit = jobs.folder / "limit"
    limit.write_text("5")
    nodes = [jobs.add_node(lighthouse, "1:4", restarts=30) for _ in range(4)]
    attempts = len(jobs.attempts())
    resumes = {}
    during_resize = 0

    def count_resumes():
        return {it: stderr_of(it).count("resuming from the") for it in nodes}

    def is_resuming():
        return any(count > resumes.get(node, 0) for node, count in count_resumes().items())

    def is_training():
        later = jobs.attempts()[attempts:]
        return later and next(iter(later[-1].values()))[0]["ranks"] == len(nodes)

    for number in range(30):
        is_early = number and chance.random() < 0.3
        jobs.until(is_resuming if is_early else is_training, nodes[0])
        during_resize += not is_training()
        attempts, resumes = len(jobs.attempts()), count_resumes()
        if len(nodes) == 4 or (len(nodes) > 1 and chance.random() < 0.5):
            jobs.power_off(nodes.pop(chance.randrange(len(nodes))))
        else:
            nodes.append(jobs.add_node(lighthouse, "1:4", restarts=30))
        limit.write_text(str(max(jobs.steps()) + 2))
    jobs.until(is_training, nodes[0])
    limit.write_text("1000")
    jobs.wait(*nodes)

    assert during_resize >= 3
    assert len(jobs.sizes()) >= 20
    jobs.assert_undisturbed()
