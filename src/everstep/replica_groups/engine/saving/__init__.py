"""Decides when an es.Checkpointer saves: on its schedule, at the job's end, or in an emergency.

Begin with saves.py. An *emergency save* stores the last committed step when a group holds the
newest state and cannot continue. emergency_saver.py is the thread that makes it, and
step_listener.py is the training thread's part. other_experiment.py refuses a finished training, and
use_guard.py lets it do so before an export.
"""
