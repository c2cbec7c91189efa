"""Gives each replica group a number, from which its workers compute `manager.rank`.

A group sends ClaimNumber on each new link to the lighthouse, long before it asks to join. It gets
the first of these that no other living group holds:

1. the number that is its name, as in "3";
2. the number that a group of its name has, or had last;
3. the number that has been vacant longest, so a replacement gets that of the group it replaces;
4. the lowest number.

At the job's start, rules 2 to 4 wait until the expected groups have *gathered*. They are then
numbered in the order of their names, which is a quorum's order too. So group 0 is the first group.

Nothing is written to disk: a process that connects again says which number it holds. It keeps that
number even if another group has got it meanwhile, and is then told the other group's name.
"""

import itertools

from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.messages import ClaimNumber, Effect, GroupNumber, Send
from everstep.core.types import OrderedSet, natural_key, number_in_name


class GroupNumbers:
    """The numbers of one job's groups. A process is known by its link."""

    def __init__(self, state: JobState) -> None:
        self._state = state
        self._claims: dict[int, ClaimNumber] = {}
        # The maximum number of groups, for each link that has named one. The oldest entry applies
        # to the other links.
        self._sizes: dict[int, int] = {}
        self._number_of: dict[int, int] = {}
        self._links_of: dict[int, list[int]] = {}
        # The numbers whose links have all closed, each with the name of its last group.
        self._vacant: dict[int, str] = {}
        self._waiting: OrderedSet[int] = OrderedSet()
        # Those of the waiting links that were told that no number is free.
        self._turned_down: OrderedSet[int] = OrderedSet()
        # Until this time, rules 2 to 4 wait for more groups to connect.
        self._gathers_until = 0.0
        self._next_try_at = 0.0

    def claim(self, link: int, claim: ClaimNumber, now: float) -> list[Effect]:
        """Answer the claim at once, or let it wait for `tick`."""
        if link in self._claims:
            return []
        if not self._claims or now < self._gathers_until:
            have_all_come = 0 < claim.expected_replicas <= len(self._claims) + 1
            self._gathers_until = now if have_all_come else now + self._state.config.join_timeout_s
        self._next_try_at = max(now, self._gathers_until)
        self._claims[link] = claim
        if claim.groups_max:
            self._sizes[link] = claim.groups_max
        if claim.held is not None:
            return self._give(link, claim.held)
        named = number_in_name(claim.replica_id, self._size_for(link))
        if named is not None and not self._other_holder(link, named):
            return self._give(link, named)
        self._waiting.add(link)
        return []

    def link_closed(self, link: int) -> None:
        claim = self._claims.pop(link, None)
        if claim is None:
            return
        self._sizes.pop(link, None)
        self._waiting.discard(link)
        self._turned_down.discard(link)
        number = self._number_of.pop(link, None)
        if number is not None:
            self._links_of[number].remove(link)
            if not self._links_of[number]:
                del self._links_of[number]
                self._vacant[number] = claim.replica_id
        if not self._claims:
            # The job starts anew, perhaps on other machines.
            self._vacant.clear()

    def tick(self, now: float) -> list[Effect]:
        """Give free numbers to the processes that wait."""
        if not self._waiting or now < self._next_try_at:
            return []
        self._next_try_at = now + self._state.config.heartbeat_interval_s
        # After a restart of the lighthouse, the members that are still expected back hold numbers.
        if any(now < until for until in self._state.reconnect_deadlines.values()):
            return []
        return self._give_former_numbers() + self._give_free_numbers()

    def next_deadline(self) -> float | None:
        return self._next_try_at if self._waiting else None

    def _give_former_numbers(self) -> list[Effect]:
        former = {name: number for number, name in self._vacant.items()}
        former |= {self._name(link): number for link, number in self._number_of.items()}
        out: list[Effect] = []
        for link in list(self._waiting):
            number = former.get(self._name(link))
            if number is not None and self._may_take(link, number):
                out += self._give(link, number)
        return out

    def _give_free_numbers(self) -> list[Effect]:
        of_silent = [n for n, links in self._links_of.items() if all(map(self._is_silent, links))]
        unused = (n for n in itertools.count() if n not in self._links_of and n not in self._vacant)
        free = [*self._vacant, *of_silent, *itertools.islice(unused, len(self._waiting))]
        out: list[Effect] = []
        for link in sorted(self._waiting, key=lambda link: natural_key(self._name(link))):
            number = next((number for number in free if self._may_take(link, number)), None)
            if number is not None:
                free.remove(number)
                out += self._give(link, number)
                continue
            # The job is full, so the search need not be repeated for each further process.
            free.clear()
            if link not in self._turned_down:
                self._turned_down.add(link)
                out.append(Send(GroupNumber(None, self._job_size), (link,)))
        return out

    def _give(self, link: int, number: int) -> list[Effect]:
        self._waiting.discard(link)
        self._vacant.pop(number, None)
        self._number_of[link] = number
        self._links_of.setdefault(number, []).append(link)
        # An earlier holder is told too. If it has only been silent, it reads that when it wakes up.
        return [
            Send(GroupNumber(number, self._job_size, self._other_holder(holder, number)), (holder,))
            for holder in self._links_of[number]
        ]

    def _may_take(self, link: int, number: int) -> bool:
        size = self._size_for(link)
        return (not size or number < size) and not self._other_holder(link, number)

    def _other_holder(self, link: int, number: int) -> str:
        """Return the name of another living group that holds this number, or "".

        A process of the same name does not count. If both live, admission.py refuses one of them.
        """
        for holder in self._links_of.get(number, ()):
            if self._name(holder) != self._name(link) and not self._is_silent(holder):
                return self._name(holder)
        return ""

    def _is_silent(self, link: int) -> bool:
        """Return whether the failure detector considers the process dead, as after a power cut."""
        peer = self._state.roster.on(link)
        return peer is not None and not self._state.detector.is_watched(peer.member)

    def _name(self, link: int) -> str:
        return self._claims[link].replica_id

    def _size_for(self, link: int) -> int:
        return self._sizes.get(link, self._job_size)

    @property
    def _job_size(self) -> int:
        return next(iter(self._sizes.values()), 0)
