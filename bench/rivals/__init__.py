"""The same measurements on torchft, for `--with torchft`. Read rival.py first."""
