"""`python -m tests.replica_groups.checkers FOLDER` checks a recorded run.

It prints a line for each violation, and then exits with code 1.
"""

import sys

from tests.replica_groups.checkers.folder import main

sys.exit(main(sys.argv[1:]))
