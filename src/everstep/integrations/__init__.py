"""Everstep inside other launchers and frameworks.

Each file or folder is named for its framework. A trainer's folder has both of its adapters:
memory.py for in-memory checkpoints, and the others for replica groups. memory/ and replica_groups/
have what the adapters of one mode share.

The *main process* is the trainers' word for the main rank, which alone saves and logs. It is rank 0
of the first group. If that group dies, the next one takes its place.
"""
