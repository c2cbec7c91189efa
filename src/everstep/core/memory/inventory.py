"""Tracks which parts of in-memory checkpoints one agent holds, and how its workers have failed."""

import collections
import dataclasses
from collections.abc import Callable

import msgspec

from everstep.core.memory.messages import (
    Abort,
    Attempt,
    Begin,
    CheckpointId,
    Choice,
    Commit,
    Contents,
    Drop,
    FailureKind,
    Holdings,
    Keep,
    Part,
    PutStepRecord,
)


@dataclasses.dataclass
class Stage:
    """The checkpoints of one name."""

    parts: dict[Part, Contents] = dataclasses.field(default_factory=dict)
    step_records: dict[Part, bytes] = dataclasses.field(default_factory=dict)
    oldest_valid: CheckpointId = dataclasses.field(default_factory=CheckpointId)

    def retain(self, is_needed: Callable[[Part], bool]) -> None:
        self.parts = {part: it for part, it in self.parts.items() if is_needed(part)}
        self.step_records = {part: it for part, it in self.step_records.items() if is_needed(part)}

    def drop_before(self, checkpoint: CheckpointId) -> None:
        self.oldest_valid = max(self.oldest_valid, checkpoint)
        self.retain(lambda part: part.checkpoint >= checkpoint)


class Inventory:
    """The agent closes the file of each part that is no longer listed here."""

    def __init__(self) -> None:
        self.stages: dict[str, Stage] = collections.defaultdict(Stage)
        self._attempt = Attempt()
        self._first_choice: Choice | None = None
        # The running workers have resumed in this way, and have made no newer checkpoint since.
        self._resume: Choice | None = None

    def holdings(self, name: str, reached: int) -> Holdings:
        stage = self.stages[name]
        return Holdings(
            parts=frozenset(stage.parts),
            total_bytes=sum(contents.size for contents in stage.parts.values()),
            oldest_valid=stage.oldest_valid,
            attempt=self._attempt,
            reached=reached,
        )

    def apply(
        self, name: str, update: Begin | Keep | Commit | Abort | Drop | PutStepRecord
    ) -> None:
        stage = self.stages[name]
        match update:
            case Begin(choice, parts):
                self._attempt = Attempt(generation=choice.generation, nodes=choice.nodes)
                # Only the first stage's choice knows how the previous attempt has ended.
                self._first_choice = self._first_choice or choice
                if choice.checkpoint is not None:
                    self._resume = self._first_choice
                stage.retain(parts.__contains__)
                for each in self.stages.values() if choice.drops_all else [stage]:
                    each.drop_before(choice.checkpoint or CheckpointId(choice.generation))
            case Keep(part, contents) if part.checkpoint >= stage.oldest_valid:
                stage.parts[part] = contents
            case PutStepRecord(part, record):
                stage.step_records[part] = record
            case Abort(checkpoint):
                stage.retain(lambda part: part.checkpoint != checkpoint)
            case Commit(checkpoint) | Drop(checkpoint):
                stage.drop_before(checkpoint)
                self._resume = None

    def note_new_workers(self) -> None:
        self._first_choice = None
        self._resume = None

    def note_failure(self, kind: FailureKind, cause: str) -> bool:
        """Return whether a resume may have caused this failure, which then uses up no restart.

        If the real cause is a kill on another node, that node counts the restart for all.
        """
        if self._resume is None:
            return False
        if kind > self._attempt.failure:
            self._attempt = msgspec.structs.replace(self._attempt, failure=kind, cause=cause)
        if kind is FailureKind.COMMUNICATION:
            return self._resume.excuses_communication and self._resume.nodes > 1
        return kind is FailureKind.RAISED
