"""Keeps a returning rank from getting another rank's value for what is its own.

In a converted script much state belongs to rank 0, such as the best score, and the other ranks keep
their first value of it. So a returning rank gets only the entries of a registered object that have
changed since the job began. The rest stay as its script has made them, or has loaded them.

A rank may have got such an entry from rank 0 when it returned, and must not pass it back later. So
each vote also compares a digest of the entries. One that differs is named once. If some rank's
script has left it alone, it is each rank's *own* from then on, and no rank gets it from another.
"""

import contextlib
import logging
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from everstep.collectives.votes import ProcessGroupWithVotes
from everstep.engine.state.entry_digests import EntryDigest, digest_of, number_of
from everstep.engine.state.registry import Registry

# An object with more entries than this is a table, and belongs to the job as a whole.
ENTRIES_MAX = 256
# A dict is read in each step. A `state_dict()` may be slow, and a tensor on a GPU makes the host
# wait. So those are read in each epoch, in the steps 1, 2, 4 and so on, and then this often.
READ_ALL_EVERY = 100

# These are the bits that a member sends with each entry.
_IS_JOBS, _HAS_CHANGED_HERE, _DIFFERS, _IS_OWN = 1, 2, 4, 8

_ONLY_SOME_CHANGE = (
    "only some ranks change %s, so a rank that returns keeps the value that its script has made. Let "
    "the script load it from its checkpoint, or compute it on all ranks"
)
_ALL_CHANGE = (
    "%s differs between the ranks, and a rank that returns gets the value of another. If that "
    "matters, let each rank load its own from a file, and do not register it"
)
_UNREADABLE = "the state of %r cannot be read, so no group can get it from here for now: %s"
# Under this key, a joiner's state lists the parts of which it has only some entries.
_LENT = "lends_changes"
_ABSENT = EntryDigest(0, is_whole=True)

log = logging.getLogger("everstep")


class _Entry(NamedTuple):
    part: str
    key: object

    def __str__(self) -> str:
        return f"the entry {self.key!r} of {self.part!r}"


class RankValues:
    """Does nothing before `begin`, which only a converted script calls. The training thread uses it."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._names: list[str] = []
        self._may_warn = False
        # The job has started again only for its last lines, and has not begun anew.
        self.is_rerun = False
        # The sets and dicts know an entry by its number, which is the same in all processes.
        self._entries: dict[int, _Entry] = {}
        self._numbers: dict[_Entry, int] = {}
        # The digests at the latest look, and those after the script's setup or the latest load.
        self._latest: dict[int, EntryDigest] = {}
        self._first: dict[int, EntryDigest] = {}
        self._changed_here: set[int] = set()
        # Each part whose latest read has raised is here with its error. The log names it once.
        self._errors: dict[str, str] = {}
        self._named: set[str] = set()
        # These three are a part of the job's state. The first has what may have changed anywhere.
        self._jobs: set[int] = set()
        self._differing: set[int] = set()
        self._own: set[int] = set()
        self._epoch: int | None = None
        # This goes into the vote.
        self.digest = 0

    def begin(self, *, may_warn: bool) -> None:
        """Note what the script has made in its setup."""
        self._may_warn = may_warn
        self._names = [
            name
            for name, part in self._registry.parts.items()
            if part.is_scripts
            and not isinstance(part.owner, torch.nn.Module | torch.optim.Optimizer)
        ]
        for name in self._names:
            self._first |= self._read(name, reads_all=True) or {}

    # ---- looking

    def before_vote(self, step: int, epoch: int) -> None:
        if not self._names:
            return
        is_early = step < READ_ALL_EVERY and step & (step - 1) == 0
        reads_all = is_early or step % READ_ALL_EVERY == 0 or epoch != self._epoch
        self._epoch = epoch
        self._look(reads_all=reads_all)
        for name in self._errors.keys() - self._named:
            self._named.add(name)
            log.warning(_UNREADABLE, name, self._errors[name])
        self._sum_up()

    def _sum_up(self) -> None:
        compared = (
            (number, digest.value, number in self._jobs)
            for number, digest in self._latest.items()
            if number not in self._differing and digest != _ABSENT
        )
        # The hash of numbers, unlike that of strings, is the same in every process.
        self.digest = hash((*sorted(compared), len(self._differing)))

    def _look(self, *, reads_all: bool) -> None:
        self._latest = {}
        for name in self._names:
            if not reads_all and not isinstance(self._registry.parts[name].owner, dict):
                continue
            digests = self._read(name, reads_all=reads_all)
            if digests is not None and reads_all:
                digests = dict.fromkeys(self._first_numbers(name), _ABSENT) | digests
            self._latest |= digests or {}
        for number, digest in self._latest.items():
            if digest != self._first.get(number, _ABSENT):
                self._changed_here.add(number)
                self._jobs.add(number)
            elif not digest.is_whole:
                self._jobs.add(number)

    def _read(self, name: str, *, reads_all: bool) -> dict[int, EntryDigest] | None:
        """Return the digests of this part's entries, or None if it must count as a whole."""
        self._errors.pop(name, None)
        try:
            state = self._registry.parts[name].save()
        except Exception as error:
            # The script's own function may raise anything.
            self._errors[name] = f"{type(error).__name__}: {error}"
            return None
        # A state may be sent although its values are of a kind that has no digest.
        with contextlib.suppress(Exception):
            if len(state) <= ENTRIES_MAX:
                digests = (
                    (key, digest_of(it, reads_devices=reads_all)) for key, it in state.items()
                )
                return {self._number(name, key): it for key, it in digests if it is not None}
        return None

    def _first_numbers(self, name: str) -> list[int]:
        return [number for number in self._first if self._entries[number].part == name]

    def _number(self, part: str, key: object) -> int:
        entry = _Entry(part, key)
        if entry not in self._numbers:
            self._numbers[entry] = number = number_of(repr((part, key)))
            self._entries[number] = entry
        return self._numbers[entry]

    # ---- comparing

    def compare(self, group: ProcessGroupWithVotes) -> None:
        """Find the entries that differ. All members call this after a vote with unequal digests."""
        if not self._registry.has_ranks:
            return
        self._look(reads_all=True)
        numbers = sorted({*self._latest, *self._differing})
        rows = [(it, self._latest.get(it, _ABSENT).value, self._bits(it)) for it in numbers]
        own = [-len(rows), int(not self._errors)]
        negated_most, have_all_read = group.least("the registered values", own)
        # An entry that a member cannot read would look like one that its script has left alone.
        if not have_all_read:
            return
        rows += [(0, 0, 0)] * (-negated_most - len(rows))
        gathered = group.allgather(torch.tensor(rows, dtype=torch.int64, device="cpu")).tolist()
        members = [{number: rest for number, *rest in each if number} for each in gathered]
        for number in set[int]().union(*members):
            self._judge(number, [member.get(number) for member in members], group.rank)
        self._sum_up()

    def _bits(self, number: int) -> int:
        sets = (self._jobs, self._changed_here, self._differing, self._own)
        bits = (_IS_JOBS, _HAS_CHANGED_HERE, _DIFFERS, _IS_OWN)
        return sum(bit for bit, numbers in zip(bits, sets, strict=True) if number in numbers)

    def _judge(self, number: int, reports: list[list[int] | None], rank: int) -> None:
        """`reports` has each member's digest and bits, or None if the member lacks the entry."""
        digests, bits = zip(*(it or (_ABSENT.value, 0) for it in reports), strict=True)
        is_news = len(set(digests)) > 1 and not any(it & _DIFFERS for it in bits)
        is_own = is_news and not all(it & _HAS_CHANGED_HERE for it in bits)
        if any(it & _IS_JOBS for it in bits):
            self._jobs.add(number)
        if is_news or any(it & _DIFFERS for it in bits):
            self._differing.add(number)
        if is_own or any(it & _IS_OWN for it in bits):
            self._own.add(number)
        is_first_with_it = reports[rank] is not None and not any(reports[:rank])
        if is_news and is_first_with_it and self._may_warn:
            log.warning(_ONLY_SOME_CHANGE if is_own else _ALL_CHANGE, self._entries[number])

    # ---- sending and loading

    def state_dict(self) -> dict[str, object]:
        if not self._names:
            return {}
        self._look(reads_all=True)
        sets = (self._jobs, self._differing, self._own)
        return {"rank_values": [sorted(numbers) for numbers in sets]}

    def for_joiners(self, state: dict[str, Any]) -> dict[str, object]:
        """Return this result of `LiveState.save` without the entries that a joiner keeps."""
        names = [name for name in self._names if self._was_read(name, state[name])]
        for name in names:
            state[name] = {key: it for key, it in state[name].items() if self._is_lent(name, key)}
        if names:
            state["everstep"][_LENT] = names
        return state

    def _was_read(self, name: str, state: Mapping[str, object]) -> bool:
        is_small = len(state) <= ENTRIES_MAX
        return is_small and all(self._number(name, key) in self._latest for key in state)

    def _is_lent(self, name: str, key: object) -> bool:
        number = self._number(name, key)
        return number in self._jobs and number not in self._own

    def state_comes(self, state: Mapping[str, Any], *, is_from_checkpoint: bool) -> None:
        """Take over what the job knows of the entries, before any part is loaded."""
        jobs, differing, own = state.get("everstep", {}).get("rank_values", ((), (), ()))
        self._jobs = set(jobs)
        # A checkpoint gives all ranks the same values.
        is_new_start = is_from_checkpoint and not self.is_rerun
        self._differing = set() if is_new_start else set(differing)
        self._own = set() if is_new_start else set(own)
        self._changed_here = set()

    @contextlib.contextmanager
    def loading(self, name: str, state: Mapping[str, Any]) -> Iterator[dict[str, object]]:
        """Yield what this part should load of the job's `state`, and note the result."""
        loaded = state[name]
        if name in state.get("everstep", {}).get(_LENT, ()):
            own = self._registry.parts[name].save()
            # An entry that the job has changed and does not send was deleted.
            kept = {
                key: it for key, it in own.items() if key in loaded or not self._is_lent(name, key)
            }
            loaded = kept | loaded
        yield loaded
        if name in self._names:
            digests = self._read(name, reads_all=True) or {}
            made = {it: self._first.pop(it) for it in self._first_numbers(name)}
            # What the job's start has replaced is no value of this rank's own.
            self._jobs |= {it for it in made | digests if made.get(it) != digests.get(it)}
            self._first |= digests
