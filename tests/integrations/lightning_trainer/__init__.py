"""Lightning's Trainer, with the strategy and with the callback."""
