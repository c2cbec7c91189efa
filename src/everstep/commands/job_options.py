"""The options by which a subcommand of `everstep` finds a job and the job's lighthouse.

The functions here import what they need only when they run, so that `--help` answers at once.
"""

from argparse import Namespace
from typing import TYPE_CHECKING

from everstep.commands.declaration import nonempty_path, option
from everstep.settings import spelling

if TYPE_CHECKING:
    from everstep.link.websocket.dial import LinkTarget

TOKEN_FILE = option(
    "--token-file",
    type=nonempty_path,
    metavar="PATH",
    help="The file of the job token, with mode 0600.",
)
LIGHTHOUSE = option(
    "--lighthouse",
    metavar="HOST:PORT",
    help="The lighthouse's address. Default: EVERSTEP_LIGHTHOUSE.",
)
TLS_CA = option(
    "--tls-ca",
    type=nonempty_path,
    metavar="PATH",
    help="The certificate authority of an https lighthouse.",
)
# The options by which a command finds a job and authenticates to its lighthouse.
JOB_OPTIONS = (
    LIGHTHOUSE,
    option(
        "--job",
        kind=spelling.NAME,
        help="The job's name. Default: EVERSTEP_JOB_ID, else `default`.",
    ),
    TOKEN_FILE,
    TLS_CA,
)


def target_of(args: Namespace) -> LinkTarget:
    """Return the lighthouse and the job that the options or the environment name."""
    from everstep.link.subscribe import target

    return target(
        lighthouse=args.lighthouse, job_id=args.job, token_file=args.token_file, tls_ca=args.tls_ca
    )


def is_lighthouse_given(args: Namespace) -> bool:
    """Return whether the option or the environment names a lighthouse."""
    from everstep.settings.config import named_lighthouse

    return bool(named_lighthouse(args.lighthouse))


def has_lighthouse(args: Namespace) -> bool:
    """Return whether the user has named a lighthouse, or one runs the job on this machine."""
    from everstep.link import local_jobs
    from everstep.settings.config import named_job

    return is_lighthouse_given(args) or bool(local_jobs.running(named_job(args.job)))
