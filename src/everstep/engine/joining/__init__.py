"""Brings a rank into a quorum, and serves or fetches the training state there.

Begin with recovering.py, which settles in a new quorum. fetching.py fetches the state while the
others wait, catching_up.py while they train on, and serving.py is the other side of both.

To *settle* is to build a quorum's process group, and to compare *claims*: each member says which
state it has. A *donor* is a member from which a *joiner* copies the state. The donor *serves* its
tensors, and does not change them during the *offer*.
"""
