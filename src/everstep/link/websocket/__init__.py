"""Both ends of one authenticated link.

Begin with client.py, which keeps a link open, or with server.py, which accepts many. codec.py turns
messages into frames, and auth.py is the handshake. Neither of these two does any I/O.
"""
