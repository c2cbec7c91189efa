"""The rules of in-memory checkpoints. everstep/memory/ explains the design and its terms.

messages.py has what workers and their agent tell each other, inventory.py what an agent holds, and
choice.py decides from which checkpoint a restart resumes.
"""
