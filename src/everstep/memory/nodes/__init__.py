"""Holds the files of a checkpoint in a node's memory, and moves them between nodes.

Read the files in this order:

    connect.py       finds the agent and the other ranks
    agent_client.py  the connection to the agent
    peers.py         the connections between ranks
    threads.py       the background threads, and their end
    transfer.py      sends a part over one
    buffers.py       the files themselves
    pages.py         maps and allocates them, in huge pages
    mapped_parts.py  keeps them, or stored parts, mapped during a resume
    pinning.py       lets a GPU read and write them directly
    upload.py        copies from them to a GPU, during a resume
"""
