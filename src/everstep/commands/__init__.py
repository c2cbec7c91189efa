"""What `everstep status`, `top`, `why` and `doctor` print. cli.py has the commands themselves."""
