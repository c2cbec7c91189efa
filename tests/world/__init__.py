"""Scripts that keep torchrun's world, by `es.init_process_group()`."""
