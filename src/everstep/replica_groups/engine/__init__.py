"""The engine that runs a training step. Scripts import nothing from here.

api.py is the interface for the public classes and for integrations/. Behind it, begin with
engine.py, which starts and ends one Manager, and decides its steps. loop/script_loop.py begins
them. Each folder says its job in its `__init__.py`.

- A step *begins* at the first sign of it, such as an iteration's start or a forward pass. That is
  where state is sent to joiners, or fetched.
- A step is *open* once the script has reduced gradients or a tensor of its own in it. An open step
  ends only with a vote.
- A *machine* is a state machine of core/: the member's (core/member/), or the loop's (core/loop/).
"""
