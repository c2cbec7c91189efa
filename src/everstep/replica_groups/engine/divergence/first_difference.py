"""Finds the first entry in which the members' lists of texts differ, and describes it.

comparison.py uses this to tell the user how the members' models or scripts differ. Each member has
a list with a text for each parameter. The members exchange a *row* of digests, one for each text.
"""

from collections.abc import Sequence

import torch
import xxhash

from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes

# The description of a parameter is cut to this length when members exchange it.
TEXT_BYTES = 400


def _text_digest(text: str) -> int:
    """Return the digest that stands for this text in a row. It fits into an int64."""
    return xxhash.xxh3_64_intdigest(text.encode()) >> 1


def first_difference(
    group: ProcessGroupWithVotes, own: Sequence[str], names: Sequence[str]
) -> tuple[list[tuple[int, ...]], str]:
    """Exchange lists of texts that are known to differ among the members.

    `own` is this member's list, and `names` has the members' names in the order of their ranks.
    Return each member's list as a row of digests, and a sentence about the first difference.
    """
    longest = int(group.allgather(torch.tensor([len(own)], device="cpu")).max())
    digests = [_text_digest(text) for text in own]
    own_row = digests + [0] * (longest - len(own))
    rows = group.allgather(torch.tensor(own_row, device="cpu")).tolist()
    # The digests show the first position at which the lists differ. Only the texts at that position
    # are exchanged, padded to one length.
    first = differing_columns(rows)[0]
    text = own[first] if first < len(own) else "nothing"
    encoded = text.encode()[:TEXT_BYTES].ljust(TEXT_BYTES)
    gathered = group.allgather(torch.frombuffer(bytearray(encoded), dtype=torch.uint8)).tolist()
    texts = [bytes(row).decode(errors="ignore").strip() for row in gathered]
    other = next(rank for rank, row in enumerate(rows) if row[first] != rows[0][first])
    what = f"{names[0]} has {texts[0]} where {names[other]} has {texts[other]}"
    return list(map(tuple, rows)), what


def differing_columns(rows: Sequence[Sequence[int]]) -> list[int]:
    """Return the positions at which the rows, one from each member, are not all equal."""
    columns = zip(*rows, strict=True)
    return [index for index, column in enumerate(columns) if len(set(column)) > 1]
