"""`python -m everstep.commands.demo` is the worker of the demo."""

from everstep.commands.demo import main

main()
