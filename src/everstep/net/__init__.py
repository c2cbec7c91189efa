"""Connections between a job's own processes: authentication, frames, a server, and fork safety.

Begin with peer_auth.py for the handshake, and with frame_server.py for what follows it.
threads.py starts the daemon threads and timers of all packages.

In the handshake, the listener sends a random *nonce*, and the caller answers with a *hello*, which
has its proof of the job token. A *frame* is one message after that, with its length in front.
"""
