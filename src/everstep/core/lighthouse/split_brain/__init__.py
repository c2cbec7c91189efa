"""Decides whose state counts when the lighthouse's record and the groups disagree.

Begin with strangers.py.

The *served* state is that of the lighthouse's current quorum. To *adopt* the strangers' quorum is
to make it the current one in the record.

States are compared by their branches. `a.continues(b)` means that branch a is b, or b with later
quorums added. `Quorums.served` is the branch that ends with the current quorum, and
`Quorums.issued` also includes the proposed quorums.
"""
