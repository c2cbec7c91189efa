"""The subcommands of `everstep` that show a job, such as `status`, `why` and `events`.

They ask the job's lighthouse. For a job that has ended, `jobs`, `why` and `report` read what was
kept on this machine. status.py lays out the tables.

A function's docstring is its help text. Imports are inside the functions, so that `--help` answers
at once. cli.py lists the commands.
"""

import contextlib
import shutil
import sys
import time
from argparse import Namespace
from pathlib import Path

from everstep.commands.declaration import command, nonempty_path, option, print_line
from everstep.commands.job_options import (
    JOB_OPTIONS,
    LIGHTHOUSE,
    TLS_CA,
    TOKEN_FILE,
    has_lighthouse,
    is_lighthouse_given,
    target_of,
)
from everstep.core.commands import option_words
from everstep.errors import ConfigError
from everstep.settings import addresses, spelling

NAMES_OF_STDOUT = ("/dev/stdout", "/dev/fd/1", "/proc/self/fd/1")
JSON = option("--json", action="store_true", help="Print all details as JSON.")


@command(
    option("-f", "--follow", action="store_true", help="Keep printing new events."),
    option(
        "--after",
        metavar="CURSOR",
        kind=spelling.BARE,
        default="oldest",
        help="Start after this cursor. Default: `oldest`.",
    ),
    option(
        "--sentences",
        action="store_true",
        help="Print sentences instead of fields, even to a pipe or a file.",
    ),
    JSON,
    *JOB_OPTIONS,
)
def events(args: Namespace) -> None:
    """Print a job's events, such as joins, failures and recoveries."""
    import msgspec

    from everstep.link.api.subscription import Subscription
    from everstep.link.subscribe import line, sentence_line

    # Scripts read the fields from a pipe.
    is_for_people = args.sentences or sys.stdout.isatty()
    with (
        contextlib.suppress(KeyboardInterrupt),
        Subscription(target_of(args), after=args.after, follow=args.follow) as subscription,
    ):
        for event in subscription:
            if args.json:
                print_line(msgspec.json.encode(event).decode())
            elif not is_for_people:
                print_line(line(event))
            elif text := sentence_line(event):
                print_line(text)


@command(JSON, *JOB_OPTIONS)
def status(args: Namespace) -> None:
    """Show whether a job is training, and the state of each group."""
    import json

    from everstep.commands import status as status_view
    from everstep.core.status import explanation
    from everstep.link.operate import job_status

    target = target_of(args)
    found = job_status(target)
    if args.json:
        print_line(json.dumps(found))
        return
    summary = found["summary"]
    width = shutil.get_terminal_size().columns
    print_line(f"{status_view.in_colour(summary)}\n\n{status_view.groups_table(summary, width)}")
    for paragraph in explanation.of_unhealthy_groups(summary, option_words(**target.options)):
        print_line(f"\n{paragraph}")
    print_line(f"\n{explanation.title(summary)}")
    # "doors" lists the agents that can run the lighthouse, leader first. Without failover there
    # are none.
    if proxies := found.get("doors"):
        leader, *successors = proxies
        print_line(
            f"lighthouse: {leader}; could move to: {', '.join(successors) or 'no other node'}"
        )


@command(JSON, LIGHTHOUSE, TOKEN_FILE, TLS_CA)
def jobs(args: Namespace) -> None:
    """List the jobs that run or have ended, on this machine or at a lighthouse."""
    import json

    from everstep.commands import status as status_view
    from everstep.link import local_jobs
    from everstep.link.discovery.local_lighthouses import LocalLighthouse
    from everstep.link.operate import lighthouse_status

    jobs_without_status: list[LocalLighthouse] = []
    if is_lighthouse_given(args):
        # `target_of` reads `args.job`, but this command has no option `--job`.
        args.job = None
        served_jobs = lighthouse_status(target_of(args))["jobs"]
        summaries = [job["summary"] for job in served_jobs.values()]
    else:
        summaries, jobs_without_status = local_jobs.all_jobs(args.token_file)
    if args.json:
        print_line(json.dumps(summaries))
    elif summaries:
        print_line(status_view.jobs_table(summaries, shutil.get_terminal_size((200, 24)).columns))
    elif not jobs_without_status:
        print_line("no running or finished job was found on this machine")
    for local in jobs_without_status:
        sys.stderr.write(
            f"job {local.job_id} runs at {local.url}, but returned no status. If it has its own "
            "token, set EVERSTEP_TOKEN or pass --token-file\n"
        )


@command(*JOB_OPTIONS)
def top(args: Namespace) -> None:
    """Show a live view of a job, until q or Ctrl-C."""
    from everstep.commands import status as status_view

    status_view.top(target_of(args))


@command(
    option("group", nargs="?", kind=spelling.NAME, help="Explain only this replica group."),
    *JOB_OPTIONS,
)
def why(args: Namespace) -> None:
    """Explain the state of a job or a group, and what to do about it."""
    from everstep.commands import status as status_view
    from everstep.link import local_jobs
    from everstep.link.operate import job_status
    from everstep.settings.config import named_job

    job = named_job(args.job)
    if not has_lighthouse(args):
        ended = local_jobs.last_ended(job)
        if later := local_jobs.about_later_job(ended, job):
            print_line(f"{later}\n")
        print_line(status_view.why_of_ended_job(ended, args.group))
        return
    target = target_of(args)
    summary = job_status(target)["summary"]
    if args.group is None:
        print_line(status_view.why_of_job(summary, target))
    else:
        print_line(status_view.why(summary, args.group, target))


@command(JSON, *JOB_OPTIONS)
def stragglers(args: Namespace) -> None:
    """Measure a running job, and name the rank or the line that slows it down."""
    from everstep.commands.stragglers import find_stragglers

    find_stragglers(target_of(args), as_json=args.json)


@command(
    option(
        "file",
        nargs="?",
        type=nonempty_path,
        help="A new file, or an earlier report to replace. Default: everstep-report-DATE-TIME.html.",
    ),
    *JOB_OPTIONS,
)
def report(args: Namespace) -> None:
    """Save a job's dashboard as one HTML file."""
    from everstep.commands import status as status_view
    from everstep.link import local_jobs
    from everstep.link.discovery import local_lighthouses
    from everstep.link.operate import job_report
    from everstep.settings.config import named_job

    job = named_job(args.job)
    is_live = has_lighthouse(args)
    text = job_report(target_of(args)) if is_live else local_lighthouses.kept_report(job)
    file = args.file or Path(time.strftime("everstep-report-%Y%m%d-%H%M%S.html"))
    try:
        has_content = str(file) not in NAMES_OF_STDOUT and file.is_file() and file.stat().st_size
        if has_content and not local_jobs.is_report(file):
            raise ConfigError(
                f"{file} exists, and is not an earlier report. Give the name of a new file, or none"
            )
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"cannot write {file}: {error.strerror}") from error
    notes = []
    if not is_live and (ended := local_jobs.parse_summary(text)) is not None:
        notes = [status_view.about_end(ended), local_jobs.about_later_job(ended, job)]
    if str(file) in NAMES_OF_STDOUT:
        sys.stderr.writelines(f"{note}\n" for note in notes if note)
    else:
        print_line("\n".join(filter(None, [f"the report is in {file.absolute()}", *notes])))


@command(
    option(
        "--operate", action="store_true", help="Print a key that can also drain, admit and stop."
    ),
    *JOB_OPTIONS,
)
def page(args: Namespace) -> None:
    """Print the address of a job's dashboard, with a key if it needs one."""
    from urllib.parse import quote

    from everstep.link.operate import lighthouse_status
    from everstep.link.websocket.auth import http_key

    target = target_of(args)
    looks_like_dashboard = addresses.parse_dashboard_url(target.url) is not None
    if looks_like_dashboard:
        # This request raises a helpful error if the user has given a job's dashboard by mistake.
        # The address alone does not tell: a proxy may serve a lighthouse at /jobs/NAME too.
        lighthouse_status(target)
    token = target.credentials.token
    key = ""
    if token is not None:
        key = "#key=" + http_key(token, "operate" if args.operate else "read")
    for url in target.urls:
        print_line(f"{url}/jobs/{quote(target.credentials.job_id, safe='')}{key}")
