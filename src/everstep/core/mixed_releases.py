"""Which releases of Everstep work together (docs/reference/compatibility.md).

An upgrade needs two mixed pairs, and all others are refused:

- A lighthouse serves the release before its own, so that it can be upgraded while jobs train.
- An agent starts the workers of the release after its own, since the installed package may be
  upgraded under a running job.

In both pairs, the later side knows how to talk to the earlier one.
"""

from everstep import __version__

PREVIOUS_RELEASE = "0.10"
# This stands for the release of a peer that does not name it. Those releases all came before 0.10.
UNNAMED_RELEASE = "0.9 or older"
# This is the one kind of job of the previous release that a lighthouse does not serve.
CONVERTED_JOB_REFUSAL = (
    f"the lighthouse runs Everstep {__version__}, which serves no converted script: none with "
    "es.init_process_group(), --job-ranks or manager.epochs(). Give this job a lighthouse of its "
    f"own release, {PREVIOUS_RELEASE}. Or upgrade it, and use in-memory checkpoints or the native "
    "loop (`everstep help port`)"
)


def _major_and_minor(release: str) -> list[str]:
    return release.split(".")[:2]


def is_own(release: str) -> bool:
    """Return whether `release` is this one. Patch releases count as the same release."""
    return _major_and_minor(release) == _major_and_minor(__version__)


def is_previous(release: str) -> bool:
    return _major_and_minor(release) == _major_and_minor(PREVIOUS_RELEASE)


def is_older(release: str) -> bool:
    """Return whether `release` came before this one."""
    theirs, ours = (list(map(int, _major_and_minor(it))) for it in (release, __version__))
    return theirs < ours


def lighthouse_refusal(*, lighthouse: str, client: str) -> str:
    """Return the message for a client of a release that the lighthouse does not serve."""
    return (
        f"the lighthouse runs Everstep {lighthouse}, and this process runs {client}. A lighthouse "
        "serves only its own release and the one before it: upgrade the older of the two"
    )


def agent_refusal(*, agent: str, workers: str) -> str:
    """Return the message for workers of a release that the agent cannot start."""
    return (
        f"`everstep run` runs Everstep {agent}, and its workers run {workers}. An agent starts "
        "only workers of its own release and the next one: start `everstep run` again, with the "
        "release of the workers"
    )
