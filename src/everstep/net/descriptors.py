"""Raises this process's limit of open descriptors, which is usually 1,024 at its start.

The lighthouse, the agent and the workers may need more connections than that in a large job.
"""

import contextlib
import resource

# A server needs a descriptor for each process of the job at most. Some containers allow a billion,
# but children inherit the limit, and programs that close every possible descriptor would crawl.
DESCRIPTORS_WANTED = 256 * 1024


def raise_descriptor_limit() -> None:
    """Raise the soft limit to DESCRIPTORS_WANTED, as far as the hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS_WANTED if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_WANTED)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        # A sandbox may forbid the call. A small job runs without it.
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
