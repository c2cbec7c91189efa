"""Frees what an agent holds for the stages that its job has finished, such as a sweep's trials.

A restart that passes through such a stage loads its checkpoint from the directory.
"""

from collections.abc import Mapping

from everstep.core.memory.inventory import Inventory, StageInventory
from everstep.storage.directory_writer import DirectoryWriter
from everstep.storage.parked_claims import pointer_to


def release_finished(inventory: Inventory, writers: Mapping[str, DirectoryWriter]) -> list[str]:
    """Drop the stored checkpoints of the finished stages, and park their claims. Return those stages.

    Only stages that the running workers have left behind count. Workers that restart may have
    chosen any other stage's checkpoint in memory already.
    """
    finished = []
    for name, writer in writers.items():
        stage = inventory.stages[name]
        if writer.claim and (name == inventory.current or writer.claim.needs_heartbeat):
            writer.claim.resume()
        is_left = inventory.has_begun and stage.is_in_use and name != inventory.current
        if not (is_left and stage.is_complete and writer.is_idle) or writer.lacks_final:
            continue
        if not writer.has_failed and stage.oldest_valid in writer.stored:
            _drop_committed(stage)
        _park_claim(writer, writers)
        finished.append(name)
    return finished


def _drop_committed(stage: StageInventory) -> None:
    stage.retain(lambda part: part.checkpoint > stage.oldest_valid)


def _park_claim(writer: DirectoryWriter, writers: Mapping[str, DirectoryWriter]) -> None:
    """Park the claim, unless it is the job's first on its storage."""
    if writer.claim is None or writer.claim.is_parked or writer.claim.needs_heartbeat:
        return
    for anchor in writers.values():
        if anchor is writer:
            return
        is_renewed = anchor.claim is not None and not anchor.claim.is_parked
        url = anchor.directory.storage.url
        if is_renewed and (pointer := pointer_to(url, writer.directory.storage.url)):
            writer.claim.park(pointer)
            return
