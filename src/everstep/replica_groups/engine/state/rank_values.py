"""Keeps a rejoining rank from getting another rank's values for its rank-specific state.

In a converted script much state belongs to rank 0, such as the best score, and the other ranks keep
their first value of it. So a rejoining rank gets only the entries of a registered object that have
changed since the job began. The rest stay as its script has made them, or has loaded them.

A rank may have got such an entry from rank 0 when it rejoined, and must not pass it back later. So
each vote also compares a digest of the entries. An entry that differs is logged once. If some
rank's script has left it alone, it is each rank's *own* from then on, and no rank gets it from
another. That also holds for a checkpoint, whose own entries go only to the group that has saved it.
"""

import contextlib
import logging
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from everstep.replica_groups.engine.state.entry_digests import (
    EntryDigest,
    SumOfBytes,
    checksum_of,
    digest_of,
    number_of,
)
from everstep.replica_groups.engine.state.registry import Registry

# An object with more entries than this is not tracked by entry. A joiner gets all of it.
ENTRIES_MAX = 4096
# A dict with up to this many entries is sampled in each step.
SAMPLED_ENTRIES_MAX = 256
# A `state_dict()` or a checksum may be slow, and a tensor on a GPU makes the host wait. So all
# three are read at each transfer, in each epoch, in the steps 1, 2, 4 and so on, and then this
# often.
READ_ALL_EVERY = 100
# One comparison names this many entries at most. A copy of the weights has hundreds.
NAMED_MAX = 5

# These are the bits that a member sends with each entry.
_IS_JOBS, _HAS_CHANGED_HERE, _DIFFERS, _IS_OWN = 1, 2, 4, 8

_ONLY_SOME_CHANGE = (
    "only some ranks change %s, so a rejoining rank keeps the value that its script initialized. "
    "Load it from the script's checkpoint, or compute it on all ranks"
)
_ALL_CHANGE = (
    "%s differs between the ranks, and a rejoining rank gets the value of another. If that "
    "matters, let each rank load its own from a file, and do not register it"
)
_REPLACED = (
    "the checkpoint was saved by group %d, which had never changed %s. Its value replaces the one "
    "that rank 0 has made or loaded. If only rank 0 keeps that, as with a best score, register it "
    "on rank 0 alone"
)
_UNREADABLE = "the state of %r cannot be read, so no group can copy it from this one for now: %s"
# Under this key, a joiner's state lists the parts of which it has only some entries.
_CHANGES_ONLY = "lends_changes"
# Under these keys, a state has the number of the group that it comes from, and `_passed_on`.
_SOURCE = "rank_values_of"
_PASSED_ON = "rank_values_for"
_ABSENT = EntryDigest(0, is_whole=True)

log = logging.getLogger("everstep")


class _Entry(NamedTuple):
    part: str
    key: object

    def __str__(self) -> str:
        return f"the entry {self.key!r} of {self.part!r}"


class RankValues:
    """Tracks the *entries*, or top-level keys, of the registered objects' state dicts.

    A *part* is one registered object. Those that only some ranks have registered, the registry's
    `own_parts`, are not in the job's state. An entry's *digest* reads only a sample of a large
    value, and `is_whole` says that it has read everything. If not, a slower *checksum* covers the
    entire value. That is 0 if it was not computed, or cannot be.

    It does nothing before `begin`, which only a converted script calls. The training thread uses
    it.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        # The tracked parts: those that the script has registered, except modules and optimizers.
        self._names: list[str] = []
        self._may_warn = False
        self._group = 0
        self._sum_of: SumOfBytes | None = None
        # One group reads a checkpoint for all. If another has saved it, this holds that group's own
        # entries until the first vote, by the group's number as text and by the part's name.
        self._passed_on: dict[str, dict[str, Any]] = {}
        # These two describe the state that was loaded last.
        self._is_from_checkpoint = False
        self._source: int | None = None
        # The job has started again only for the code after the loop, and has not begun anew.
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
        # These three sets are part of the job's state. `_jobs` has the entries that may have
        # changed on any rank, `_differing` those that differ between the groups, and `_own` those
        # of which each rank keeps its own value.
        self._jobs: set[int] = set()
        self._differing: set[int] = set()
        self._own: set[int] = set()
        self._epoch: int | None = None
        # A hash of the entries that are not yet known to differ. The members compare it in the
        # vote.
        self.digest = 0

    def begin(self, group: int, sum_of: SumOfBytes, *, may_warn: bool) -> None:
        """Record the entries' digests after the script's setup, to detect later changes.

        `group` is this group's number. `may_warn` is True on its rank 0, which logs the entries
        that differ.
        """
        self._group = group
        self._sum_of = sum_of
        self._may_warn = may_warn
        self._names = [
            name
            for name, part in self._registry.parts.items()
            if part.is_scripts
            and not isinstance(part.owner, torch.nn.Module | torch.optim.Optimizer)
        ]
        for name in self._names:
            self._first |= self._read(name, reads_all=True) or {}

    @property
    def has_own_state(self) -> bool:
        """Whether some of the registered state is known to belong to single ranks."""
        return bool(self._own & self._jobs or self._registry.own_parts)

    @property
    def lacks_rank_zeros_entries(self) -> bool:
        """Whether some entries are rank-specific, and the latest load lacks those of group 0."""
        has_entries = "0" in self._passed_on if self._passed_on else self._source == 0
        return bool(self._own & self._jobs) and not has_entries

    def parts_of_rank(self, *, is_rank_zero: bool) -> list[str]:
        """Return the names of the parts that no other rank could give back to this one.

        For rank 0 that is any part, since it may have changed one since the last comparison.
        """
        changed = {self._entries[number].part for number in self._own & self._changed_here}
        shared = [name for name in self._names if is_rank_zero or name in changed]
        return [*shared, *self._registry.own_parts]

    # ---- looking

    def before_vote(self, step: int, epoch: int) -> None:
        if not self._names:
            return
        self._passed_on = {}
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
            (number, digest.value, digest.checksum, number in self._jobs)
            for number, digest in self._latest.items()
            if number not in self._differing and digest != _ABSENT
        )
        # The hash of numbers, unlike that of strings, is the same in every process.
        self.digest = hash((*sorted(compared), len(self._differing)))

    def _look(self, *, reads_all: bool) -> None:
        """Digest the entries, and note those that have changed since the setup or the last load.

        Without `reads_all`, this reads only small dicts, skips GPU tensors and takes no checksums.
        With it, an entry that neither digest nor checksum covers may change unseen, so it joins
        `_jobs` too.
        """
        self._latest = {}
        for name in self._names:
            if not reads_all and not isinstance(self._registry.parts[name].owner, dict):
                continue
            digests = self._read(name, reads_all=reads_all)
            if digests is not None and reads_all:
                digests = dict.fromkeys(self._first_numbers(name), _ABSENT) | digests
            self._latest |= digests or {}
        for number, digest in self._latest.items():
            if digest.differs_from(self._first.get(number, _ABSENT)):
                self._changed_here.add(number)
                self._jobs.add(number)
            elif reads_all and not digest.is_whole and not digest.checksum:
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
            if len(state) <= (ENTRIES_MAX if reads_all else SAMPLED_ENTRIES_MAX):
                values = {self._number(name, key): value for key, value in state.items()}
                digests = {it: self._digest(it, values[it], reads_all=reads_all) for it in values}
                return {number: it for number, it in digests.items() if it is not None}
        return None

    def _digest(self, number: int, value: object, *, reads_all: bool) -> EntryDigest | None:
        digest = digest_of(value, reads_devices=reads_all)
        if digest is None or digest.is_whole or not reads_all or number in self._differing:
            return digest
        assert self._sum_of is not None
        return digest._replace(checksum=checksum_of(value, self._sum_of))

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
        # `has_ranks` is set only in a converted script.
        if not self._registry.has_ranks:
            return
        self._look(reads_all=True)
        numbers = sorted({*self._latest, *self._differing})
        digests = {number: self._latest.get(number, _ABSENT) for number in numbers}
        rows = [
            (number, it.checksum or it.value, self._bits(number)) for number, it in digests.items()
        ]
        own = [-len(rows), int(not self._errors)]
        negated_most, have_all_read = group.least("the registered values", own)
        # An entry that a member cannot read would look like one that its script has left alone.
        if not have_all_read:
            return
        rows += [(0, 0, 0)] * (-negated_most - len(rows))
        gathered = group.allgather(torch.tensor(rows, dtype=torch.int64, device="cpu")).tolist()
        members = [{number: rest for number, *rest in each if number} for each in gathered]
        newly_differing = [
            number
            for number in sorted(set[int]().union(*members))
            if self._classify(number, [member.get(number) for member in members], group.rank)
        ]
        for number in newly_differing[:NAMED_MAX] if self._may_warn else ():
            text = _ONLY_SOME_CHANGE if number in self._own else _ALL_CHANGE
            log.warning(text, self._entries[number])
        self._sum_up()

    def _bits(self, number: int) -> int:
        sets = (self._jobs, self._changed_here, self._differing, self._own)
        bits = (_IS_JOBS, _HAS_CHANGED_HERE, _DIFFERS, _IS_OWN)
        return sum(bit for bit, numbers in zip(bits, sets, strict=True) if number in numbers)

    def _classify(self, number: int, reports: list[list[int] | None], rank: int) -> bool:
        """Classify an entry. Return whether it newly differs, and this member should name it.

        `reports` has each member's digest and bits, or None if the member lacks the entry.
        """
        digests, bits = zip(*(it or (_ABSENT.value, 0) for it in reports), strict=True)
        is_new_difference = len(set(digests)) > 1 and not any(it & _DIFFERS for it in bits)
        is_own = is_new_difference and not all(it & _HAS_CHANGED_HERE for it in bits)
        if any(it & _IS_JOBS for it in bits):
            self._jobs.add(number)
        if is_new_difference or any(it & _DIFFERS for it in bits):
            self._differing.add(number)
        if is_own or any(it & _IS_OWN for it in bits):
            self._own.add(number)
        is_first_with_it = reports[rank] is not None and not any(reports[:rank])
        return is_new_difference and is_first_with_it

    # ---- sending and loading

    def state_dict(self) -> dict[str, object]:
        """Return what the job knows of the entries as of now, for `before_state_load`."""
        if not self._names:
            return {}
        self._look(reads_all=True)
        sets = (self._jobs, self._differing, self._own)
        state = {"rank_values": [sorted(numbers) for numbers in sets], _SOURCE: self._group}
        return state | ({_PASSED_ON: self._passed_on} if self._passed_on else {})

    def for_joiners(self, state: dict[str, Any]) -> dict[str, object]:
        """Return this result of `LiveState.save` without the entries that a joiner keeps."""
        names = [name for name in self._names if self._was_read(name, state[name])]
        for name in names:
            state[name] = {key: it for key, it in state[name].items() if self._is_served(name, key)}
        if names:
            state["everstep"][_CHANGES_ONLY] = names
        return state

    def _was_read(self, name: str, state: Mapping[str, object]) -> bool:
        is_small = len(state) <= ENTRIES_MAX
        return is_small and all(self._number(name, key) in self._latest for key in state)

    def _is_served(self, name: str, key: object) -> bool:
        """Return whether joiners get this entry: it may have changed, and is not rank-specific."""
        number = self._number(name, key)
        return number in self._jobs and number not in self._own

    def before_state_load(self, state: Mapping[str, Any], *, is_from_checkpoint: bool) -> None:
        """Take over what the job knows of the entries, before any part is loaded."""
        jobs, differing, own = state.get("everstep", {}).get("rank_values", ((), (), ()))
        self._jobs = set(jobs)
        self._is_from_checkpoint = is_from_checkpoint
        self._source = state.get("everstep", {}).get(_SOURCE)
        self._passed_on = dict(state.get("everstep", {}).get(_PASSED_ON, {}))
        # A checkpoint of release 0.6 does not say who has saved it, so all ranks get its values.
        self._own = set(own) if self._source is not None else set()
        # A checkpoint gives all ranks the same value for every other entry.
        is_new_start = is_from_checkpoint and not self.is_rerun
        self._differing = set(self._own if is_new_start else differing)
        self._changed_here = set()

    @contextlib.contextmanager
    def loading(self, name: str, state: Mapping[str, Any]) -> Iterator[dict[str, object]]:
        """Yield what this part should load of the job's `state`, and note the result."""
        loaded = state[name]
        if name in state.get("everstep", {}).get(_CHANGES_ONLY, ()):
            own = self._registry.parts[name].save()
            # An entry that the job has changed and does not send was deleted.
            kept = {
                key: it
                for key, it in own.items()
                if key in loaded or not self._is_served(name, key)
            }
            loaded = kept | loaded
        if name in self._names and self._own:
            loaded = self._with_own_entries(name, loaded, state["everstep"][_SOURCE])
        yield loaded
        if name in self._names:
            digests = self._read(name, reads_all=True) or {}
            made = {it: self._first.pop(it) for it in self._first_numbers(name)}
            replaced = {
                it
                for it in made | digests
                if made.get(it, _ABSENT).differs_from(digests.get(it, _ABSENT))
            }
            self._warn_if_rank_zeros(replaced - self._jobs)
            # An entry that the load has changed must be sent to later joiners too.
            self._jobs |= replaced
            self._first |= digests

    def _warn_if_rank_zeros(self, replaced: set[int]) -> None:
        """Name the entries that rank 0 may have changed just before it died, unseen by the others.

        They look like any constant that a checkpoint must restore, such as the run's name.
        """
        is_rank_zero = self._group == 0 and self._may_warn
        if is_rank_zero and self._is_from_checkpoint and self._source and not self.is_rerun:
            for number in sorted(replaced)[:NAMED_MAX]:
                log.warning(_REPLACED, self._source, self._entries[number])

    def _with_own_entries(self, name: str, loaded: dict[str, Any], source: int) -> dict[str, Any]:
        """Replace the own entries of the group `source` with those of this group."""
        if source == self._group:
            return loaded
        of_source = self._own_among(name, loaded)
        if of_source and self._is_from_checkpoint:
            self._passed_on.setdefault(str(source), {})[name] = of_source
        own = self._own_among(name, self._registry.parts[name].save())
        own |= self._passed_on.get(str(self._group), {}).get(name, {})
        if not own and not of_source:
            return loaded
        return {key: it for key, it in loaded.items() if key in own or key not in of_source} | own

    def _own_among(self, name: str, state: Mapping[str, Any]) -> dict[str, Any]:
        return {key: it for key, it in state.items() if number_of(repr((name, key))) in self._own}
