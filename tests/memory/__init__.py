"""In-memory checkpoints."""
