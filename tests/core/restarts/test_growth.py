"""A resizable job grows at once, unless nodes keep coming and going."""

from everstep.core.restarts.growth import Growth

RESTART_S = 120.0
HOUR_S = 3600.0


class Job:
    def __init__(self, size):
        self.growth = Growth()
        self.now = 0.0
        self.restarts = -1
        self.nodes = []
        self.restart(size)

    def restart(self, size):
        """The job loses its newest nodes first."""
        self.restarts += 1
        self.nodes = self.nodes[:size]
        self.nodes += [f"{self.restarts}.{it}" for it in range(len(self.nodes), size)]
        self.growth.note_round(self.now)
        self.now += RESTART_S
        self.growth.note_nodes(frozenset(self.nodes), self.now)
        self.growth.note_training(self.now)

    def train(self, seconds, *, do_nodes_wait=False):
        """Return how long it took until the job was to grow, or None."""
        for waited in range(0, int(seconds), 10):
            if self.growth.is_due(self.now, do_nodes_wait=do_nodes_wait):
                return waited
            self.now += 10
        return None


def test_a_job_grows_at_once_after_each_repair():
    job = Job(1000)
    for _ in range(5):
        job.train(HOUR_S)
        job.restart(999)
        job.train(HOUR_S)
        assert job.train(HOUR_S, do_nodes_wait=True) == 0
        job.restart(1000)


def test_a_node_that_lives_for_five_minutes_soon_causes_no_more_restarts():
    job = Job(63)
    while job.now < 24 * HOUR_S:
        if job.train(300, do_nodes_wait=True) is not None:
            job.restart(64)
            job.restart(63)
        job.train(60)
    assert job.restarts == 4
    assert job.train(HOUR_S, do_nodes_wait=True) == 3 * RESTART_S


def test_a_node_that_leaves_before_its_round_has_formed_counts_too():
    job = Job(63)
    assert job.train(60, do_nodes_wait=True) == 0
    job.restart(63)
    assert job.train(60, do_nodes_wait=True) is None


def test_a_node_that_fails_whenever_it_trains_costs_at_most_a_tenth_of_the_time():
    job = Job(63)
    while job.now < 240 * HOUR_S:
        job.train(HOUR_S, do_nodes_wait=True)
        job.restart(64)
        job.restart(63)
    assert job.restarts * RESTART_S < job.now / 10


def test_the_job_trains_while_nodes_return_one_by_one():
    job = Job(900)
    assert job.train(HOUR_S, do_nodes_wait=True) == 0
    job.restart(901)
    assert job.train(HOUR_S, do_nodes_wait=True) == 2 * RESTART_S


def test_the_loss_of_another_node_does_not_count():
    job = Job(63)
    job.restart(64)
    del job.nodes[0]
    job.restart(63)
    assert job.train(60, do_nodes_wait=True) == 0


def test_a_growth_that_lasts_ends_the_waiting():
    job = Job(63)
    job.restart(64)
    job.restart(63)
    job.restart(64)
    job.train(HOUR_S)
    job.restart(63)
    assert job.train(60, do_nodes_wait=True) == 0
