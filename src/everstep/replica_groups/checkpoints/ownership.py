"""Decides who may write and delete in a folder of checkpoints, when several jobs use the same one.

The folder is that of an `es.Checkpointer`. Its owner is a history: one run of a job, since it last
started from step 0 or from a checkpoint.

A restarted job must not have to wait. So a new history takes the folder over, unless the owner's
lighthouse confirms that the owner still trains. In that case the new history saves into a subfolder
`job-HISTORY`. A former owner that runs without such proof notices the takeover before its next
write or deletion, and saves into its own subfolder from then on.

A history claims the folder with an empty file, `.owner-NUMBER-HISTORY-TIME`, which fits even on a
full disk. NUMBER is one above the highest in the folder, and HISTORY is a hash of the history's
name. The highest NUMBER wins, and the higher HISTORY breaks a tie. No claim overwrites another, so
two jobs that start at the same moment still agree on one owner. The owner then writes into its
claim where its lighthouse is. The claim of a history that has a subfolder does not count, since
one of its groups may have reached the owner while another did not.

A history may also put a claim into its subfolder, so that a later start can resume from there
(succession.py). Its NUMBER is the folder's highest when the history began, which tells whether a
rollback has come since.
"""

import contextlib
import dataclasses
import logging
import re
import secrets
import time
from collections.abc import Collection, Iterable, Mapping

from everstep.monitor import agent_notes
from everstep.replica_groups.engine.member.whereabouts import Whereabouts
from everstep.storage.file_system import Storage, StorageFailed

# A new owner keeps this many of the earlier claims, and deletes the older ones. A former owner that
# still runs can then find its own claim below a newer one, and so knows that it was displaced.
CLAIMS_KEPT = 8

_CLAIM = re.compile(r"\.owner-([0-9]+)-([0-9a-f]+)-([0-9]{1,11})")
_SUBFOLDER = re.compile(r"job-[0-9a-f]{16}")
# A file with this before a claim's name says that the history has begun in another folder.
_UNSHARED = ".unshared"
# HISTORY begins with this in the claim of a rollback.
_ROLLBACK_PREFIX = "0" * 16

log = logging.getLogger("everstep")


@dataclasses.dataclass(frozen=True, order=True)
class _Claim:
    """The fields in the name of a file `.owner-NUMBER-HISTORY-TIME`."""

    number: int
    history: str
    # A Unix time, only for display.
    made_at: int

    @property
    def name(self) -> str:
        return f".owner-{self.number}-{self.history}-{self.made_at}"

    @property
    def is_rollback(self) -> bool:
        return self.history.startswith(_ROLLBACK_PREFIX)


def new_rollback_history() -> str:
    """Return a HISTORY with which a rollback claims a folder."""
    return _ROLLBACK_PREFIX + secrets.token_hex(8)


def subfolder_of(history: str) -> str:
    return f"job-{history}"


def _claims_among(names: Iterable[str]) -> list[_Claim]:
    """Return the claims in ascending order."""
    matches = filter(None, map(_CLAIM.fullmatch, names))
    return sorted(_Claim(int(match[1]), match[2], int(match[3])) for match in matches)


def _owner_among(names: Collection[str]) -> _Claim | None:
    valid = (claim for claim in _claims_among(names) if subfolder_of(claim.history) not in names)
    return max(valid, default=None)


def _last_rollback(claims: Iterable[_Claim]) -> _Claim | None:
    return max((claim for claim in claims if claim.is_rollback), default=None)


def claimants_among(names: Iterable[str]) -> list[str]:
    """Return the histories that have claimed the folder, the latest last."""
    return [claim.history for claim in _claims_among(names)]


def is_folder_of(history: str, names: Collection[str]) -> bool:
    """Return whether these are the names in the folder in which the history has begun."""
    claims = (it for it in _claims_among(names) if _UNSHARED + it.name not in names)
    return subfolder_of(history) in names or any(it.history == history for it in claims)


def subfolders_among(names: Iterable[str]) -> list[str]:
    """Return the `job-HISTORY` subfolders, into which the jobs without the folder save."""
    return sorted(filter(_SUBFOLDER.fullmatch, names))


def has_lost_to_another_job(history: str, names: Collection[str]) -> bool:
    """Return whether another job has displaced this history into its subfolder.

    The history need not have noticed that yet. A takeover by a rollback alone does not count.
    """
    claims = _claims_among(names)
    own = max((claim for claim in claims if claim.history == history), default=None)
    later = [claim for claim in claims if own is not None and claim > own]
    jobs = [claim for claim in later if not claim.is_rollback]
    if subfolder_of(history) in names:
        return bool(jobs) or not later
    return any(subfolder_of(claim.history) not in names for claim in jobs)


def possible_successors(storage: Storage) -> list[str]:
    """Return the subfolders that their histories have claimed, if those began after any rollback.

    A subfolder that a Checkpointer was given is excluded: it has become a job's own folder.
    """
    names = storage.list()
    rollback = _last_rollback(_claims_among(names))
    found = []
    for subfolder in subfolders_among(names):
        claims = [it for it in _claims_among(storage.list(subfolder)) if not it.is_rollback]
        is_claimed = {subfolder_of(claim.history) for claim in claims} == {subfolder}
        if is_claimed and (rollback is None or claims[0].number > rollback.number):
            found.append(subfolder)
    return found


class Ownership:
    """Tracks whether one history owns a folder. Only a group's rank 0 claims it, or warns."""

    def __init__(
        self,
        storage: Storage,
        history: str,
        *,
        is_first_rank: bool,
        whereabouts: Whereabouts | None = None,
    ) -> None:
        """Prepare to claim the folder for `history`.

        `whereabouts` provides the addresses of this job's lighthouse, and asks the owner's
        lighthouse whether the owner still trains. Without it, `claim` does not ask.
        """
        self._whereabouts = whereabouts
        # What this process has last written into its history's claim.
        self._published = b""
        # This is HISTORY as it appears in file names: the caller has already hashed the name.
        self.history = history
        self.fallback_subfolder = subfolder_of(history)
        self._storage = storage
        self._is_first_rank = is_first_rank
        # Whether this process has written its history's claim, or `current_subfolder` has found the
        # claim in the folder. This stays True if the claim's file is deleted.
        self._has_claimed = False
        # Another history has taken the folder over, so this one saves into `fallback_subfolder`.
        # It never goes back to the folder itself.
        self._is_displaced = False
        # The history has begun in another group, and its claim has not been seen in this folder.
        self.may_be_elsewhere = False
        # The subfolders that need no warning: they existed at the start, or were already logged.
        self._known_subfolders: set[str] = set()

    def claim(self, *, is_resumed: bool = False) -> None:
        """Claim the folder. Warn of another run's claim, unless the job `is_resumed` from there."""
        names = self._storage.list()
        claims = _claims_among(names)
        self._known_subfolders.update(subfolders_among(names))
        if any(other.history == self.history for other in claims):
            return
        owner = _owner_among(names)
        if self.fallback_subfolder in names or (owner and self._defers_to(owner, names)):
            self._is_displaced = True
            return
        number = claims[-1].number + 1 if claims else 1
        new_claim = _Claim(number, self.history, int(time.time()))
        if self.may_be_elsewhere:
            self._storage.write(_UNSHARED + new_claim.name, lambda _: None)
        self._storage.write(new_claim.name, lambda _: None)
        self._has_claimed = True
        if owner and not is_resumed and not agent_notes.is_own_history(owner.history):
            log.warning(
                "another job, or an earlier attempt of this one, has written to %s (since %s). "
                "This one takes the directory over; if that one is still running, it moves to a "
                "subdirectory",
                self._storage.url,
                format_time(owner.made_at),
            )
        for old in claims[:-CLAIMS_KEPT]:
            if old not in (owner, _last_rollback(claims)):
                self._storage.delete(old.name)
        self._published = b""
        self.publish_whereabouts()

    def _defers_to(self, owner: _Claim, sizes: Mapping[str, int]) -> bool:
        """If the owner provably trains, make this history's subfolder, and return True."""
        if self._whereabouts is None or not sizes.get(owner.name):
            return False
        url = self._whereabouts.find_other_job(self._storage.read(owner.name) or b"")
        if url is None:
            # Another group of this history may have had an answer meanwhile.
            return self.fallback_subfolder in self._storage.list()
        # The subfolder tells the other groups of this history where to save.
        self._claim_subfolder(owner.number)
        log.warning(
            "%s belongs to another job, which is still training (its lighthouse is at %s). This "
            "job saves into %s: to resume it later, give its Checkpointer that directory",
            self._storage.url,
            url,
            self._storage.url_of(self.fallback_subfolder),
        )
        return True

    def _claim_subfolder(self, number: int) -> None:
        if not _claims_among(self._storage.list(self.fallback_subfolder)):
            claim = _Claim(number, self.history, int(time.time()))
            self._storage.write(f"{self.fallback_subfolder}/{claim.name}", lambda _: None)

    def _note(self) -> bytes:
        """Return the content for this history's claim: its lighthouse's addresses, or b""."""
        return self._whereabouts.note() if self._whereabouts is not None else b""

    def publish_whereabouts(self) -> None:
        """Write into this history's claim where its lighthouse is, if that has changed."""
        note = self._note()
        if not note or note == self._published or self._is_displaced:
            return
        # The claim holds without the note, and the next save tries again.
        with contextlib.suppress(StorageFailed):
            owner = _owner_among(self._storage.list())
            if owner is not None and owner.history == self.history:
                self._storage.put(owner.name, note)
                self._published = note

    def current_subfolder(self, *, may_claim: bool = True) -> str:
        """Return where this history may write and delete: "" for the folder, or its subfolder.

        This reads the claims again, to notice a takeover. Rank 0 also claims the folder, if this
        history has never claimed it, or if all claims have disappeared. Without `may_claim` it does
        not, and a folder that another history owns is left to that one.
        """
        if self._is_displaced:
            return self.fallback_subfolder
        names = self._storage.list()
        claims = _claims_among(names)
        owner = _owner_among(names)
        # A claim counts for all processes of its history, whichever rank or group has written it.
        is_claim_listed = any(claim.history == self.history for claim in claims)
        has_ever_claimed = self._has_claimed or is_claim_listed
        has_other_owner = owner is not None and owner.history != self.history
        is_taken_over = has_other_owner and (has_ever_claimed or not may_claim)
        # If the subfolder exists, another process of this history has already noticed a takeover.
        if is_taken_over or self.fallback_subfolder in names:
            # A job with a lighthouse is displaced only if the new owner could not confirm that it
            # trains, or by a rollback. Claim the subfolder, so that a later start may resume there.
            if self._note():
                numbers = (claim.number for claim in claims if claim.history == self.history)
                self._claim_subfolder(min(numbers, default=0))
            self._is_displaced = True
            self._warn_displaced(owner)
            return self.fallback_subfolder
        if may_claim and self._is_first_rank and (owner is None or not has_ever_claimed):
            # This history's claim is missing, although a history claims its folder when it begins.
            # Perhaps somebody has emptied the folder, writing the claim has failed, or the group
            # that wrote the claim was given a different folder.
            self.claim()
        # Remember a claim that another process has written, in case its file is deleted later.
        self._has_claimed |= is_claim_listed
        self._warn_of_new_subfolders(subfolders_among(names))
        return self._subfolder

    @property
    def _subfolder(self) -> str:
        return self.fallback_subfolder if self._is_displaced else ""

    def _warn_displaced(self, owner: _Claim | None) -> None:
        if self._is_first_rank:
            url = self._storage.url_of(self.fallback_subfolder)
            log.warning(
                "another job has taken %s over%s. This job saves into %s from now on: to resume it "
                "later, give its Checkpointer that directory",
                self._storage.url,
                f" (at {format_time(owner.made_at)})" if owner is not None else "",
                url,
            )

    def _warn_of_new_subfolders(self, subfolders: list[str]) -> None:
        for subfolder in subfolders:
            if self._is_first_rank and subfolder not in self._known_subfolders:
                self._known_subfolders.add(subfolder)
                log.warning(
                    "another job saves to the same directory, into %s. Give each job its own "
                    "directory: after a restart both would resume from the same checkpoint",
                    self._storage.url_of(subfolder),
                )


def format_time(seconds: float) -> str:
    # The time is clamped, since `gmtime` raises an error for values that are far out of range.
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(min(max(seconds, 0), 1e11)))
