"""Deliberately broken variants of the loop's state machine, which the checks must catch."""

from everstep.core.loop.machine import LoopMachine, VoteTerms


class AdmitsAtAnyStep(LoopMachine):
    def vote_terms(self, *, has_checkpoints):
        return VoteTerms(ends_iteration=True, holds_joiners=False)
