"""The loop's machine, alone and within the protocol."""
