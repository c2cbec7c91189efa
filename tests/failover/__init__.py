"""Jobs whose agents elect the lighthouse."""
