"""The moments at which a node can lose power. Each function returns when the others train on."""

import os
import signal


def others(nodes, *names):
    return [name for name in nodes.agents if name not in names]


def lose(nodes, name):
    """The node loses power. The others continue in the processes that they have."""
    workers = {other: nodes.workers(other) for other in others(nodes, name)}
    nodes.lose_power(name)
    nodes.until_all_train()
    assert {other: nodes.workers(other) for other in nodes.agents} == workers


def bring_back(nodes, name, **how):
    nodes.power_on(name, **how)
    nodes.start(name)
    nodes.until_all_train()
    nodes.until_any_may_fail()


def lose_at(place):
    def strike(nodes, victim):
        nodes.halt(victim, place)
        nodes.until_halted(victim, place)
        lose(nodes, victim)

    return strike


def lose_while_it_waits_for_one_at(place):
    """The victim is within the collective that follows this place."""

    def strike(nodes, victim):
        slow = others(nodes, victim)[0]
        nodes.halt(slow, place)
        nodes.until_halted(slow, place)
        nodes.lose_power(victim)
        nodes.release(slow)
        nodes.until_all_train()

    return strike


def lose_while_another_joins(nodes, victim):
    joiner = others(nodes, victim)[0]
    nodes.halt(joiner, "joining")
    os.kill(nodes.workers(joiner)[0], signal.SIGKILL)
    nodes.until_halted(joiner, "joining")
    nodes.lose_power(victim)
    nodes.release(joiner)
    nodes.until_all_train()


def lose_while_it_joins(nodes, victim):
    nodes.halt(victim, "joining")
    os.kill(nodes.workers(victim)[0], signal.SIGKILL)
    nodes.until_halted(victim, "joining")
    lose(nodes, victim)


def lose_in_a_failure_round(nodes, victim):
    """The round for another node's worker waits for the victim's, which is stopped."""
    os.kill(nodes.workers(victim)[0], signal.SIGSTOP)
    os.kill(nodes.workers(others(nodes, victim)[0])[0], signal.SIGKILL)
    nodes.lose_power(victim)
    nodes.until_all_train()


MOMENTS = {
    "forward": lose_at("forward"),
    "reduction": lose_while_it_waits_for_one_at("forward"),
    "reduced": lose_at("reduced"),
    "vote": lose_while_it_waits_for_one_at("reduced"),
    "optimizer": lose_at("optimizer"),
    "between": lose_at("between"),
    "serving": lose_while_another_joins,
    "joining": lose_while_it_joins,
    "round": lose_in_a_failure_round,
}
