"""Replica groups in one process, a thread each: for what a training loop comes to when nothing fails."""

import threading
from collections.abc import Callable
from typing import TypeVar

import everstep as es
from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings

T = TypeVar("T")
DEADLINE_S = 120.0


class Crash(Exception):
    """Raised by a script: its group dies here, and is started again."""


def pair(script: Callable[[es.Manager, int], T]) -> tuple[T, T]:
    """What `script(manager, group)` returned in each group. Raises what it raised in one."""
    first, second = groups_of(2, script)
    return first, second


def groups_of(
    count: int,
    script: Callable[[es.Manager, int], T],
    min_replicas: int = 1,
    **options: object,
) -> list[T]:
    """As `pair`; without the groups that crashed and came back when the others had finished."""
    results: dict[int, T] = {}
    crashed: set[int] = set()
    late: set[int] = set()
    errors: list[BaseException] = []

    def run(group: int, lighthouse: str) -> None:
        while group not in results and group not in late and not errors:
            live(group, lighthouse)

    def live(group: int, lighthouse: str) -> None:
        try:
            with es.Manager(
                lighthouse=lighthouse,
                job_id="pair",
                replica_group_id=group,
                replica_groups=count,
                min_replicas=min_replicas,
                **options,
            ) as manager:
                results[group] = script(manager, group)
        except Crash:
            crashed.add(group)
        except es.GroupDrained as error:
            late.add(group)
            if group not in crashed:
                errors.append(error)
        except BaseException as error:
            errors.append(error)

    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        threads = [
            threading.Thread(target=run, args=(group, lighthouse.address), daemon=True)
            for group in range(count)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(DEADLINE_S)
    if errors:
        raise errors[0]
    assert len(results) + len(late) == count, "a group has not ended"
    return [results[group] for group in sorted(results)]
