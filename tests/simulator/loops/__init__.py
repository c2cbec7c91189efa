"""Scripts without tensors, which drive the loop's machine (core/loop/) as the engine does."""
