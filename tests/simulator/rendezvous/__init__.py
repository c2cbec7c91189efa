"""A virtual world of its own for the rendezvous of nodes. Read rendezvous.py first."""
