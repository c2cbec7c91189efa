"""Holds the files of a checkpoint in a node's memory, and moves them between nodes.

Read the files in this order:

    connect.py       finds the agent and the other ranks
    agent_client.py  the connection to the agent
    peers.py         the connections between ranks
    threads.py       the background threads, and their end
    transfer.py      sends a part over one
    buffers.py       the files themselves
    mapped_parts.py  stands in for them at a resize from a mounted directory
    pinning.py       lets a GPU write to them directly
"""
