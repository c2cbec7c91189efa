"""What the processes of a `Job` run. Read scripts.py first: its `Plan` says what a test can ask."""
