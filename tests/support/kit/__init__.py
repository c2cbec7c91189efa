"""What tests of training are written with: a loop (loop.py), and three ways to start groups.

- `run_groups` (groups.py) runs a function in each group, and returns the results. Take it unless
  the test needs one of the others. rejoins.py builds a death and a rejoin on it.
- `Job` (job.py) lets a test strike from outside at a chosen moment, and follow each step of each
  process. The processes run the scripts in worker/. outage.py lets its lighthouse die too.
- `start_agent` (agents.py) starts `everstep run`, for tests of the launcher and of whole scripts.

docs/internals/testing.md has an example, and says which tests start their processes themselves.
"""
