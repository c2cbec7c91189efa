"""Lets `python -m everstep` do what the command `everstep` does."""

from everstep.cli import main

if __name__ == "__main__":
    main()
