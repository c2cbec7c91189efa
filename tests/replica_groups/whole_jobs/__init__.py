"""Jobs under `everstep run`, from their start to their exit codes."""
