"""Virtual worlds for nodes: their rendezvous (read rendezvous.py first), and the end of their job."""
