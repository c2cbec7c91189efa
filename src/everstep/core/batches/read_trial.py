"""Decides whether a stream's data is broken, from one rank's attempts to read it (B7).

A worker's ShardedLoader uses this after a read has raised. One failed read proves nothing, since
the storage may be down. So before each further attempt the rank reads a *control*, which is other
data. A failure is *proven* if a control has passed just before it. Data is *suspect* after one
proven failure, and *broken* after an unbroken run of them at the same place.
"""

from collections.abc import Hashable

# Data is broken once its proven failures are this many, and span PATIENCE_S or LONG_PATIENCE_S.
PROOFS_NEEDED = 3
PATIENCE_S = 5.0
# PATIENCE_S is for a permanent error (core/error_kinds.py). Any other may be transient although
# other data can be read, as when one of several servers is down.
LONG_PATIENCE_S = 1800.0
# A rank that can read nothing while other groups train ends after this time, so that another group
# gets its shard.
ALONE_IN_OUTAGE_MAX_S = 1800.0
# An outage that stops all groups ends them after this time, unless the script sets another.
OUTAGE_MAX_S = 6 * 3600.0
# The pause between two attempts doubles from the first value to the second. With 8,000 ranks, the
# storage then gets about 2,000 reads a second.
FIRST_PAUSE_S = 0.5
PAUSE_MAX_S = 15.0


class ReadTrial:
    """The failures at one place of a shard."""

    def __init__(self, place: Hashable, now: float) -> None:
        self.place = place
        self._began_at = now
        self._last_control_at = now
        # The first attempt follows at once, since a connection may merely have broken.
        self.pause_s = 0.0
        self._proofs = 0
        self._first_proof_at = now
        self._patience_s = PATIENCE_S
        self.is_broken = False
        # Whether the latest error may be transient.
        self.is_transient = True

    @property
    def is_suspect(self) -> bool:
        return self._proofs > 0

    def record_failed_retry(
        self, now: float, *, has_control_passed: bool, is_transient: bool
    ) -> None:
        """Note another failed attempt, lengthen the pause, and update `is_broken`."""
        self.is_transient = is_transient
        self.pause_s = min(PAUSE_MAX_S, max(FIRST_PAUSE_S, 2 * self.pause_s))
        if not has_control_passed:
            # The storage may be down, so the run of proven failures ends here.
            self._proofs = 0
            self.is_broken = False
            return
        if not self._proofs:
            self._first_proof_at = now
            self._patience_s = PATIENCE_S
        self._proofs += 1
        self._last_control_at = now
        # After one transient error, the long patience applies to the rest of the run.
        if is_transient:
            self._patience_s = LONG_PATIENCE_S
        has_lasted = now - self._first_proof_at >= self._patience_s
        self.is_broken = has_lasted and self._proofs >= PROOFS_NEEDED

    def is_hopeless(self, now: float, others_train_since: float, outage_max_s: float) -> bool:
        """Return whether the rank has waited so long that its script should get the error.

        `others_train_since` is when the job was last seen idle.
        """
        alone_since = max(self._last_control_at, others_train_since)
        return now - alone_since > ALONE_IN_OUTAGE_MAX_S or now - self._began_at > outage_max_s
