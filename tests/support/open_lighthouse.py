"""`everstep lighthouse` without any token, for clients that do not share the user's files."""

_CODE = """
import sys
from everstep import cli
from everstep.commands import separate_lighthouse as it
it.serve_with_token = lambda settings, say: it.serve(settings, lambda ready: say(ready.address))
sys.exit(cli.main())
"""
OPEN_LIGHTHOUSE = ["-c", _CODE, "lighthouse"]
