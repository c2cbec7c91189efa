"""The calls to S3, Google Cloud Storage and Azure Blob Storage, through fsspec's clients.

A *client* is an instance of s3fs, gcsfs or adlfs. It has threads, which do not survive a fork, and
one event loop, which limits its rate. So a training process has no client, and makes its calls
through a *client process*. An agent has a client for its small calls, and starts a client process
for each large file.

A large object is uploaded in *pieces*, which S3 calls parts and Azure blocks.

    client.py     each call, tried once; storage/file_system.py retries them
    s3.py         the calls for which s3fs has no suitable method
    pieces.py     cuts a file into pieces
    errors.py     gives the errors of the three clients common classes
    process.py    starts a client process, and makes the same calls through it
    server.py     what a client process runs
    messages.py   what the two send each other
"""
