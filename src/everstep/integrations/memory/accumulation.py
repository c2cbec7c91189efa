"""Keeps a trainer's global batch on another number of ranks, by changing its accumulation."""

import msgspec

from everstep.core.memory.messages import LogOnce
from everstep.memory.nodes.agent_client import AgentClient


class StepSize(msgspec.Struct, frozen=True, kw_only=True):
    """How a trainer makes up its global batch. This is a stored format."""

    # The script has asked for this batch size on each rank, and for this many batches in a step.
    batch_size: int
    given_accumulation: int
    # That was this global batch when the script first asked for it.
    wanted_samples: int
    # The number of ranks that read different batches, and the accumulation in effect.
    ranks: int
    accumulation: int

    @classmethod
    def given(cls, batch_size: int, accumulation: int, ranks: int) -> StepSize:
        return cls(
            batch_size=batch_size,
            given_accumulation=accumulation,
            wanted_samples=batch_size * accumulation * ranks,
            ranks=ranks,
            accumulation=accumulation,
        )

    @property
    def samples(self) -> int:
        """The global batch."""
        return self.batch_size * self.accumulation * self.ranks

    def continuing(self, saved: StepSize | None) -> StepSize:
        """Return what a resumed job uses, if its script has asked for this.

        The accumulation changes only if the script is unchanged, and the global batch comes out
        exactly. Otherwise that batch is remembered, for a later number of ranks.
        """
        asked = (self.batch_size, self.given_accumulation)
        if (
            saved is None
            or not self.batch_size
            or asked != (saved.batch_size, saved.given_accumulation)
        ):
            return self
        accumulation, remainder = divmod(saved.wanted_samples, self.batch_size * self.ranks)
        return msgspec.structs.replace(
            self,
            wanted_samples=saved.wanted_samples,
            accumulation=self.given_accumulation if remainder else accumulation,
        )

    def log_change(self, agent: AgentClient, argument: str) -> None:
        """Say so if the accumulation is not that of the script's argument of this name."""
        if self.accumulation != self.given_accumulation:
            text = (
                f"the accumulation is {self.accumulation:,} instead of {argument}="
                f"{self.given_accumulation:,}, so that a step still has {self.samples:,} samples"
            )
            agent.tell(LogOnce(text))
