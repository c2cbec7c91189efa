"""Brings a rank into a quorum, and serves or fetches the training state there.

Begin with recovering.py, which settles in a new quorum. fetching.py fetches the state while the
others wait, catching_up.py while they train on, and serving.py is the other side of both.

- To *settle* is to build a quorum's process group, and to compare *claims*: each member says which
  state it has.
- A donor *serves* its state: it lets joiners read the live tensors, without a copy, for the time of
  an *offer*. recovery/ has the words of a transfer, such as chunk.
- A *catch-up* is all the fetches of a learner. The *entry* comes before its first step. A *sweep*
  goes through the large tensors once. A *check* compares the state with the donor's at a vote.
- A *torn* state is neither this rank's old state nor surely the job's.
"""
