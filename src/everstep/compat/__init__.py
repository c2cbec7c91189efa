"""torchft's names, and the module paths that stored pickles name."""
