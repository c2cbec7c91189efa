"""A simulated job whose script lets groups join only at the start of an epoch."""

import dataclasses

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.loop.machine import LoopMachine
from everstep.core.member.replica import Replica
from tests.simulator.budgets import Climate, Faults
from tests.simulator.network import Delays
from tests.simulator.process import Process
from tests.simulator.world import World

STEP_S = 15.0
HOUR_IN_STEPS = 250
TIMEOUT_S = 600.0
CLIMATE = Climate(
    name="epochs",
    delays=Delays(compute=(STEP_S, STEP_S)),
    heartbeat_timeout_s=20.0,
    has_default_limits=True,
)


class Patient(Replica):
    def __init__(self, config):
        super().__init__(config)
        self.patience_s = TIMEOUT_S


class Saves(Process):
    """Its next computation takes `extra_s` longer, in no section."""

    extra_s = 0.0

    def wait_for(self, what, delay, then):
        if what == ("compute",):
            delay += self.extra_s
            self.extra_s = 0.0
        super().wait_for(what, delay, then)


class Job:
    """Three groups, which have made ten steps."""

    def __init__(
        self,
        replica=Patient,
        *,
        epoch=HOUR_IN_STEPS,
        allows_catch_up=False,
        loop=LoopMachine,
        **config,
    ):
        def lighthouse(drawn, *args, **more):
            given = dataclasses.replace(drawn, **{"min_replicas": 1, **config})
            return LighthouseMachine(given, *args, **more)

        world = self.world = World(
            0,
            groups=3,
            steps=20,
            faults=Faults(),
            climate=CLIMATE,
            optimizers=epoch + 1,
            replica_type=replica,
            process_type=Saves,
            lighthouse_type=lighthouse,
            allows_catch_up=allows_catch_up,
        )
        world.proactive_recovery = True
        world.script.has_epochs = True
        world.script.loop_type = loop
        world.lighthouse.start()
        for group in ("g0", "g1", "g2"):
            world.start_process(group)
        assert self.reaches(lambda: self["g0"].step == 10)

    def __getitem__(self, group):
        return self.world.processes[group].replica

    def reaches(self, condition, within_s=5000.0):
        return self.world._run_until(condition, self.world.now + within_s)

    def replace_g2(self):
        self.world.processes["g2"].kill()
        self.world.restart("g2")
        assert self.reaches(lambda: self["g0"].newest_proposal is not None)

    def step_of_entry(self):
        assert self.reaches(lambda: self["g2"].lineage is not None)
        assert not any(process.replica.evictions for process in self.world.living())
        return self["g2"].step

    def is_evicted(self, group, *, slow_for_s):
        self.world.processes[group].extra_s = slow_for_s
        goal = max(self["g1"].step, 20) + 5
        assert self.reaches(lambda: self["g1"].step >= goal)
        return self[group].evictions > 0
