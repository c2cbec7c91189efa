"""A member's side of the protocol: steps, votes, and the handling of failures."""
