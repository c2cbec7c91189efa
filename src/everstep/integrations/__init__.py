"""Everstep inside other launchers and frameworks.

Each file or folder is named for its framework. memory/ has the trainers' in-memory checkpoints. For
trainers over replica groups, begin with trainer.py, which has what they share.

The *main process* is the trainers' word for the main rank, which alone saves and logs. It is rank 0
of the first group. If that group dies, the next one takes its place.
"""
