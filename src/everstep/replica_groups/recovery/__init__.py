"""Moves live state from a donor's memory to a joiner's.

Begin with transport.py for the interface, and then http_transport.py, the default. state/ explains
manifests, regions and chunks.

- A *transport* moves the bytes from a *snapshot*, the donor's view of its live tensors, into an
  *arrival*, the joiner's buffer.
- A chunk's *digest* is its xxh3_64, and its *sample* is the digest of its first bytes.
- Where donors differ, the bytes of the *primary* donor count. A chunk from anywhere else needs a
  *check*: its digest must equal the primary's.
- Ranks that hold copies each fetch one *slice* of the chunks, and get the rest from each other.
- A *relay* is a joiner that is also the donor of other joiners.
"""
