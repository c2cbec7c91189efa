"""Process groups that are rebuilt for each quorum and can be aborted at any moment.

Begin with process_group.py for the interface, and then rebuilt.py. quorum_group.py has the stages
in which a group ends.

- A *group* here is a communicator between one quorum's members, not a replica group.
- A *payload* is the bytes that a member passes to `configure`, to tell the other members.
- A *vote* is a MIN-reduction of a few integers, by which the members agree on a step.
- An operation is *stuck* if even a `shutdown()` of its sockets does not wake it, so that it sleeps
  until its timeout. It is then *abandoned*: it keeps its tensor, and the member continues without
  waiting for it.
"""
