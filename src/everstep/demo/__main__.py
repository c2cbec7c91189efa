"""`python -m everstep.demo` is the worker of the demo."""

from everstep.demo import main

main()
