"""In-memory checkpoints for trainers. jobs.py says how these tests run."""
