"""Tests of converted scripts, which are DDP scripts that call `es.init_process_group()`."""
