"""The `everstep` command, with one function for each of its subcommands.

Each function imports what it needs only when it runs, so that `--help` answers at once. `run` and
`config` have their own parser, in launcher/command_line.py.
"""

import argparse
import contextlib
import os
import shutil
import signal
import sys
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from everstep import __version__
from everstep.compat.releases import NO_CRASH_LOOPS, say_outdated
from everstep.core.commands import everstep_command, option_words
from everstep.errors import ConfigError, EverstepError
from everstep.settings import addresses, receiver, spelling

if TYPE_CHECKING:
    from everstep.link.dial import LinkTarget

# Commands that are kept for scripts of earlier releases. They are not in HEADINGS, so `--help` does
# not list them. docs/generate.py reads this constant.
FORMER_COMMANDS = ("admit",)
# `everstep --help` lists the commands under these headings.
HEADINGS = {
    "run": ("run", "demo", "campaign", "lighthouse", "doctor", "config", "help"),
    "look": ("status", "why", "top", "page", "jobs", "events", "report"),
    "act": ("stop", "restart", "drain", "kill", "nodes", "keep", "new-history", "force-lead"),
}
# The help texts of the commands that have their own parser.
LAUNCHER_COMMAND_HELP = {
    "run": "Run a script as torchrun does, and watch it. It takes torchrun's options.",
    "config": "`config show`: print every option of `run`, and where its value is from.",
}

STDOUT_FD = 1

# The demo and a campaign drop environment variables with these prefixes. Otherwise their processes
# would become part of the job that this shell belongs to, or of a job on the shell's cluster.
FOREIGN_PREFIXES = (
    "EVERSTEP_",
    "PET_",
    "SLURM_",
    "TORCHELASTIC_",
    "REPLICA_GROUP_",
    "NUM_REPLICA_",
    "JOB_COMPLETION_INDEX",
)

# A command returns its exit code. None stands for 0.
Command = Callable[[Namespace], int | None]
# An option is the flags and the keyword arguments of argparse's `add_argument`.
Option = tuple[tuple[str, ...], dict[str, Any]]


# The decorator `command` fills this table.
COMMANDS: dict[str, tuple[Command, tuple[Option, ...]]] = {}


def main() -> None:
    """Run the command. Everstep's own errors are printed as one line, without a traceback."""
    arguments = sys.argv[1:]
    try:
        # `run` and `config show` take torchrun's options, and have their own parser.
        if arguments[:1] == ["run"] or arguments[:2] == ["config", "show"]:
            sys.exit(_run(arguments))
        # In `config explain --max-restarts`, argparse would take the argument for an option.
        if arguments[:2] == ["config", "explain"]:
            sys.exit(_explain(arguments[2:]))
        if arguments and arguments[0].endswith(".py"):
            suggestion = everstep_command("run", *arguments)
            raise ConfigError(
                f"{arguments[0]} is not a command: to run a script, use `{suggestion}`"
            )
        args = _parser().parse_args(arguments or ["--help"])
        sys.exit(args.command(args))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except BrokenPipeError:
        # A reader such as `| head` has closed the pipe. Python must not flush into it at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), STDOUT_FD)
        sys.exit(1)
    except EverstepError as error:
        sys.stderr.write(f"everstep: {error}\n")
        sys.exit(error.exit_code)


def _run(arguments: list[str]) -> int:
    """Carry out `everstep run` or `everstep config show`, and return the exit code."""
    from everstep.launcher import options
    from everstep.launcher.settings import settings_of
    from everstep.logs import configure_logging

    if arguments[0] == "config":
        options.show(arguments[2:], os.environ)
        return 0
    settings = settings_of(arguments[1:], os.environ)
    configure_logging("text")
    options.apply_log_options(settings.options)
    # Importing the agent is slow, so it comes after parsing, where `--help` has already exited.
    from everstep.launcher import agent

    return agent.run(settings)


def _explain(arguments: list[str]) -> int:
    from everstep.launcher.command_line import explanation

    if len(arguments) != 1 or arguments[0] in ("-h", "--help"):
        raise ConfigError("say which option: everstep config explain max-restarts")
    _print_line(explanation(arguments[0]))
    return 0


def _parser() -> argparse.ArgumentParser:
    about = "Keeps PyTorch training jobs stepping while machines under them fail."
    parser = argparse.ArgumentParser(
        prog="everstep",
        description=f"{about}\n\n{_commands_in_groups()}",
        epilog="`everstep COMMAND --help` shows a command's options.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"everstep {__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True, help="One of the above.")
    # `main` handles `run`, `config show` and `config explain` before it uses this parser. They are
    # added here only so that help and error messages name them.
    commands.add_parser("run")
    config = commands.add_parser("config")
    config.set_defaults(command=lambda _: config.print_help())
    config_commands = config.add_subparsers(metavar="COMMAND")
    config_commands.add_parser(
        "show", help="Take the arguments of `everstep run`; print each option and its source."
    )
    config_commands.add_parser("explain", help="Say what one option of `everstep run` does.")
    for name, (command, options) in COMMANDS.items():
        subparser = commands.add_parser(name, description=command.__doc__)
        subparser.set_defaults(command=command)
        for flags, kwargs in options:
            subparser.add_argument(*flags, **kwargs)
    return parser


def _commands_in_groups() -> str:
    about = {name: str(command.__doc__) for name, (command, _) in COMMANDS.items()}
    about |= LAUNCHER_COMMAND_HELP
    return "\n\n".join(
        "\n".join([f"{heading}:", *(f"  {name:<13}{about[name]}" for name in names)])
        for heading, names in HEADINGS.items()
    )


def option(*flags: str, kind: spelling.Kind[Any] | None = None, **kwargs: Any) -> Option:
    """Declare an option for argparse. `kind` parses its value, and raises ConfigError if it is bad.

    The last of `flags` names the option in that error.
    """
    if kind is not None:
        kwargs["type"] = lambda text: kind.parse(text, flags[-1])
    return flags, kwargs


def _seconds(flag: str, help_text: str) -> Option:
    """Declare a duration. `--join-timeout` is stored as `join_timeout_s`."""
    return option(
        flag,
        kind=spelling.SECONDS,
        metavar="SECONDS",
        dest=f"{flag.removeprefix('--').replace('-', '_')}_s",
        help=help_text,
    )


def command(*options: Option) -> Callable[[Command], Command]:
    """Register the decorated function as a subcommand of that name. Its docstring is the help."""

    def add(function: Command) -> Command:
        # The function `help_` becomes the command `help`, and `force_lead` becomes `force-lead`.
        COMMANDS[function.__name__.rstrip("_").replace("_", "-")] = function, options
        return function

    return add


def _path(text: str) -> Path:
    """Read a path, and refuse an empty one.

    An empty path usually comes from a shell variable that is not set, and would mean the current
    folder.
    """
    if not spelling.unquoted(text):
        raise ConfigError(
            "an option for a file or folder is empty: give its path, or leave the option out"
        )
    return Path(spelling.path(text))


def _print_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


JSON = option("--json", action="store_true", help="Print all details as JSON.")
TOKEN_FILE = option(
    "--token-file", type=_path, metavar="PATH", help="The file of the job token, with mode 0600."
)
LIGHTHOUSE = option(
    "--lighthouse",
    metavar="HOST:PORT",
    help="The lighthouse's address. Default: EVERSTEP_LIGHTHOUSE.",
)
TLS_CA = option(
    "--tls-ca", type=_path, metavar="PATH", help="The certificate authority of an https lighthouse."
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
GROUP = option(
    "group", kind=spelling.NAME, help="The replica group's id, as `everstep status` shows it."
)
OPTIONAL_GROUP = option(
    "group",
    nargs="?",
    kind=spelling.NAME,
    help="The replica group's id. A job without replica groups needs none.",
)
FORCE = option(
    "--force", action="store_true", help="Do it even if no other group has the job's state."
)


# ---- the lighthouse


@command(
    option("--port", kind=addresses.PORT, help="The TCP port; 0 takes a free one. Default: 29520."),
    option(
        "--bind",
        metavar="ADDRESS",
        help="The address to listen on. Any but loopback needs a token. Default: 127.0.0.1.",
    ),
    option(
        "--min-replicas",
        kind=spelling.COUNT,
        metavar="N",
        help="Commit no step with fewer replica groups. Default: 1.",
    ),
    _seconds("--join-timeout", "How long a new job waits for missing groups. Default: 10."),
    _seconds("--heartbeat-timeout", "How long a group may be silent. Default: 2."),
    option("--state-dir", type=_path, metavar="PATH", help="The folder for the jobs' journals."),
    option(
        "--state",
        kind=spelling.BARE,
        metavar="URL",
        help="Keep the journals at etcd://HOST:PORT/PREFIX, shared with other lighthouses.",
    ),
    TOKEN_FILE,
    _seconds(
        "--stuck-timeout", "How long one group may keep all others waiting. Default: learned."
    ),
    option("--tls-cert", type=_path, metavar="PATH", help="The TLS certificate, as PEM."),
    option("--tls-key", type=_path, metavar="PATH", help="The certificate's key, as PEM."),
    option(
        "--job",
        kind=spelling.NAME,
        action="append",
        dest="jobs",
        help="Serve only this job. Repeat the option for several jobs.",
    ),
    option(
        "--notify",
        metavar="URL|COMMAND",
        help="Notify of all jobs, as `everstep run` does of one. Default: EVERSTEP_NOTIFY.",
    ),
    option(
        "--notify-goodput",
        kind=receiver.SHARE,
        metavar="SHARE",
        help="Notify when an hour's goodput falls below this. Default: 0.8.",
    ),
    option(
        "--log-format",
        kind=spelling.WORD,
        choices=("text", "json"),
        default="text",
        help="The format of the log on stderr. Default: text.",
    ),
    option("--crash-loop-limit", dest="former_limit", kind=spelling.COUNT, help=argparse.SUPPRESS),
)
def lighthouse(args: Namespace) -> None:
    """Run a lighthouse for any number of jobs, until SIGTERM or Ctrl-C."""
    from everstep.lighthouse.app import serve
    from everstep.logs import configure_logging
    from everstep.settings.config import LighthouseSettings, job_token

    # Most options are named like a field of LighthouseSettings. An option that was not given is
    # None, and is left out so that the field's default applies.
    given = {name: value for name, value in vars(args).items() if value is not None}
    given["jobs"] = tuple(given.get("jobs", ()))
    given |= _where_to_listen(args.bind, args.port)
    if args.notify is None:
        from_environment = os.environ.get(receiver.VARIABLE, "")
        given["notify"] = receiver.receiver(from_environment, receiver.VARIABLE)
    else:
        given["notify"] = receiver.receiver(args.notify, "--notify")
    fields = {
        name: value
        for name, value in given.items()
        if name in LighthouseSettings.__dataclass_fields__
    }
    settings = LighthouseSettings(token=job_token(token_file=args.token_file), **fields)
    configure_logging(args.log_format)
    if args.former_limit is not None:
        say_outdated("--crash-loop-limit", NO_CRASH_LOOPS)
    serve(settings, lambda ready: _print_line(f"everstep lighthouse listening on {ready.address}"))


def _where_to_listen(bind: str | None, port: int | None) -> dict[str, object]:
    """Split the value of `--bind`, which may be HOST, HOST:PORT or PORT, into `bind` and `port`.

    The result has the key `port` only if `--bind` names a port. Otherwise `--port` still applies.
    """
    if bind is None:
        return {}
    # These two values go to LighthouseSettings as typed. It rejects "", and reads "0" as 0.0.0.0.
    if spelling.unquoted(bind) in ("", "0"):
        return {"bind": bind}
    address = addresses.ADDRESS.parse(bind, "--bind")
    if address.port is None:
        return {"bind": address.host}
    if port not in (None, address.port):
        raise ConfigError(f"--bind {bind} and --port {port} name two ports; give one of them")
    return {"bind": address.host, "port": address.port}


# ---- commands that change a job


def _target(args: Namespace) -> "LinkTarget":
    """Return the lighthouse and the job that the options or the environment name."""
    from everstep.link.subscribe import target

    return target(
        lighthouse=args.lighthouse, job_id=args.job, token_file=args.token_file, tls_ca=args.tls_ca
    )


def _is_lighthouse_given(args: Namespace) -> bool:
    return bool(args.lighthouse or spelling.variable(os.environ, "EVERSTEP_LIGHTHOUSE"))


def _has_lighthouse(args: Namespace, job: str | None) -> bool:
    """Return whether the user has named a lighthouse, or one runs for the job on this machine."""
    from everstep.link import local_lighthouses

    return _is_lighthouse_given(args) or bool(local_lighthouses.running(job))


def _send_request(args: Namespace, request: str, **query: str) -> None:
    """Send an operator's request to the lighthouse, and print its answer."""
    from everstep.link.operate import ask

    _print_line(ask(_target(args), request, **query))


@command(GROUP, *JOB_OPTIONS)
def drain(args: Namespace) -> None:
    """Let a group leave after its current step, or give up a group that is missing."""
    _send_request(args, "drain", group=args.group)


@command(GROUP, *JOB_OPTIONS)
def admit(_: Namespace) -> None:
    """Do nothing: a group that is started again may always join."""
    say_outdated("everstep admit", NO_CRASH_LOOPS)


@command(*JOB_OPTIONS)
def stop(args: Namespace) -> None:
    """Stop a job after its current step. A Checkpointer saves first."""
    _send_request(args, "stop")


@command(OPTIONAL_GROUP, FORCE, *JOB_OPTIONS)
def restart(args: Namespace) -> None:
    """Start a group again that hangs or was given up."""
    _send_request(args, "restart", group=args.group or "", force=str(int(args.force)))


@command(OPTIONAL_GROUP, FORCE, *JOB_OPTIONS)
def kill(args: Namespace) -> None:
    """Kill a worker of a group, to see how the job survives that."""
    _send_request(args, "kill", group=args.group or "", force=str(int(args.force)))


@command(GROUP, *JOB_OPTIONS)
def keep(args: Namespace) -> None:
    """If a job has two states, keep this group's. The other groups copy it."""
    _send_request(args, "keep", group=args.group)


@command(*JOB_OPTIONS)
def force_lead(args: Namespace) -> None:
    """Let one node run the lighthouse though most voting nodes are off for good."""
    _send_request(args, "force-lead")


@command(*JOB_OPTIONS)
def new_history(args: Namespace) -> None:
    """Discard the state in the groups' memory, so that the job resumes from its checkpoint."""
    _send_request(args, "new-history")


@command(
    option(
        "order", nargs="?", kind=spelling.WORD, choices=("admit",), help="Let a node join again."
    ),
    option("node", nargs="?", kind=spelling.NAME, help="Which one, as `everstep nodes` shows it."),
    *JOB_OPTIONS,
)
def nodes(args: Namespace) -> None:
    """List a job's excluded nodes, or admit one again."""
    from everstep.link.operate import job_status

    if args.order:
        if not args.node:
            raise ConfigError("which node? `everstep nodes` lists the excluded nodes")
        _send_request(args, "admit-node", node=args.node)
        return
    target = _target(args)
    excluded = job_status(target)["excluded_nodes"]
    for node, reason in excluded.items():
        _print_line(f"{node}  excluded  ({reason})")
    if not excluded:
        _print_line("no node is excluded")
        return
    admit = target.command("nodes", "admit", next(iter(excluded)))
    _print_line(f"Repair it, then let it in again: {admit}")


# ---- commands that show something


@command(
    option("-f", "--follow", action="store_true", help="Keep printing new events."),
    option(
        "--after",
        metavar="CURSOR",
        kind=spelling.BARE,
        default="oldest",
        help="Start after this cursor. Default: `oldest`.",
    ),
    JSON,
    *JOB_OPTIONS,
)
def events(args: Namespace) -> None:
    """Print a job's events, such as joins, failures and recoveries."""
    import msgspec

    from everstep.link.operate import Subscription
    from everstep.link.subscribe import line

    with (
        contextlib.suppress(KeyboardInterrupt),
        Subscription(_target(args), after=args.after, follow=args.follow) as subscription,
    ):
        for event in subscription:
            _print_line(msgspec.json.encode(event).decode() if args.json else line(event))


@command(JSON, *JOB_OPTIONS)
def status(args: Namespace) -> None:
    """Show whether a job is training, and the state of each group."""
    import json

    from everstep.commands import status as status_view
    from everstep.core.status import explanation
    from everstep.link.operate import job_status

    target = _target(args)
    found = job_status(target)
    if args.json:
        _print_line(json.dumps(found))
        return
    summary = found["summary"]
    width = shutil.get_terminal_size().columns
    _print_line(f"{status_view.in_colour(summary)}\n\n{status_view.groups_table(summary, width)}")
    for paragraph in explanation.troubles(summary, option_words(**target.options)):
        _print_line(f"\n{paragraph}")
    _print_line(f"\n{explanation.title(summary)}")
    # "doors" lists the agents that can run the lighthouse, leader first. Without failover there
    # are none.
    if doors := found.get("doors"):
        leader, *successors = doors
        _print_line(
            f"lighthouse: {leader}; could move to: {', '.join(successors) or 'no other node'}"
        )


@command(JSON, LIGHTHOUSE, TOKEN_FILE, TLS_CA)
def jobs(args: Namespace) -> None:
    """List the jobs that run or have ended, on this machine or at a lighthouse."""
    import json

    from everstep.commands import status as status_view
    from everstep.link import local_jobs
    from everstep.link.local_lighthouses import LocalLighthouse
    from everstep.link.operate import lighthouse_status

    jobs_without_status: list[LocalLighthouse] = []
    if _is_lighthouse_given(args):
        # `_target` reads `args.job`, but this command has no option `--job`.
        args.job = None
        served_jobs = lighthouse_status(_target(args))["jobs"]
        summaries = [job["summary"] for job in served_jobs.values()]
    else:
        summaries, jobs_without_status = local_jobs.all_jobs(args.token_file)
    if args.json:
        _print_line(json.dumps(summaries))
    elif summaries:
        _print_line(status_view.jobs_table(summaries, shutil.get_terminal_size((200, 24)).columns))
    elif not jobs_without_status:
        _print_line("no job runs or has ended here")
    for local in jobs_without_status:
        sys.stderr.write(
            f"job {local.job_id} runs at {local.url}, but gave no status. If it has a token of its "
            "own, set EVERSTEP_TOKEN or give --token-file\n"
        )


@command(*JOB_OPTIONS)
def top(args: Namespace) -> None:
    """Show a live view of a job, until Ctrl-C."""
    from everstep.commands import status as status_view

    status_view.top(_target(args))


@command(
    option("group", nargs="?", kind=spelling.NAME, help="Explain only this replica group."),
    *JOB_OPTIONS,
)
def why(args: Namespace) -> None:
    """Explain how a job or one of its groups does, and what to do."""
    from everstep.commands import status as status_view
    from everstep.link import local_jobs
    from everstep.link.operate import job_status
    from everstep.settings.config import named_job

    job = named_job(args.job)
    if args.group is None and not _has_lighthouse(args, job):
        _print_line(status_view.why_of_ended_job(local_jobs.last_ended(job)))
        return
    target = _target(args)
    summary = job_status(target)["summary"]
    if args.group is None:
        _print_line(status_view.why_of_job(summary, target))
    else:
        _print_line(status_view.why(summary, args.group, target))


@command(option("file", type=_path, help="Where to write it."), *JOB_OPTIONS)
def report(args: Namespace) -> None:
    """Save a job's web page as one HTML file."""
    from everstep.link import local_lighthouses
    from everstep.link.operate import job_report
    from everstep.settings.config import named_job

    job = named_job(args.job)
    is_live = _has_lighthouse(args, job)
    text = job_report(_target(args)) if is_live else local_lighthouses.kept_report(job)
    try:
        args.file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"cannot write {args.file}: {error.strerror}") from error


@command(
    option(
        "--operate", action="store_true", help="Print a key that can also drain, admit and stop."
    ),
    *JOB_OPTIONS,
)
def page(args: Namespace) -> None:
    """Print the address of a job's web page, with a key if it needs one."""
    from urllib.parse import quote

    from everstep.link.auth import http_key
    from everstep.link.operate import lighthouse_status

    target = _target(args)
    if addresses.as_page(target.url) is not None:
        # The given address ends in /jobs/NAME, so the user may have passed a job's web page instead
        # of the lighthouse. But a proxy may also serve a lighthouse at such a path. So we request
        # the status. For a web page, the request raises an error that explains the mistake.
        lighthouse_status(target)
    token = target.credentials.token
    key = ""
    if token is not None:
        key = "#key=" + http_key(token, "operate" if args.operate else "read")
    for url in target.urls:
        _print_line(f"{url}/jobs/{quote(target.credentials.job_id, safe='')}{key}")


@command(
    option(
        "--node",
        action="store_true",
        help="Print only faults, and need no lighthouse. This suits --health-check.",
    ),
    LIGHTHOUSE,
    TOKEN_FILE,
    TLS_CA,
)
def doctor(args: Namespace) -> int:
    """Check this machine, and exit with 1 if a job would fail on it."""
    from everstep.commands.doctor import examine
    from everstep.launcher.node_health import Subject
    from everstep.link.subscribe import target

    lighthouse_target = None
    if _is_lighthouse_given(args):
        lighthouse_target = target(
            lighthouse=args.lighthouse, token_file=args.token_file, tls_ca=args.tls_ca
        )
    is_fatal = False
    for finding in examine(lighthouse_target):
        is_fault_of_node = finding.is_fatal and finding.subject is not Subject.LIGHTHOUSE
        if args.node and not is_fault_of_node:
            continue
        if finding.is_fatal:
            is_fatal = True
        # A finding without a remedy means that all is well.
        if not finding.remedy:
            _print_line(f"ok   {finding.what}: {finding.detail}")
            continue
        mark = "BAD" if finding.is_fatal else "look"
        _print_line(f"{mark:<5}{finding.what}: {finding.detail}\n     -> {finding.remedy}")
    return int(is_fatal)


def _without_foreign_variables() -> dict[str, str]:
    return {
        name: value for name, value in os.environ.items() if not name.startswith(FOREIGN_PREFIXES)
    }


@command(
    option("--json", action="store_true", help="Print the result as one line of JSON."),
    option("--seed", kind=spelling.COUNT, help="Fix the moment of the kill. Default: random."),
)
def demo(args: Namespace) -> None:
    """Train a small GPT in 3 replica groups here, kill one, and see it come back."""
    import tempfile

    environ = _without_foreign_variables()
    # The demo runs on the CPU, since the machine's GPUs might not divide among the groups.
    environ |= {"CUDA_VISIBLE_DEVICES": "", "TORCH_CPP_LOG_LEVEL": "ERROR"}
    # The worker that kills itself writes the time of its death into this file.
    kill_time_file = os.path.join(tempfile.gettempdir(), f"everstep-demo-{os.getpid()}")
    command = ["run", "--replica-groups", "3", "--max-restarts", "1"]
    command += ["-m", "everstep.demo", kill_time_file]
    if args.json:
        command.append("--json")
    if args.seed is not None:
        command += ["--seed", str(args.seed)]
    os.execve(sys.executable, [sys.executable, "-m", "everstep.cli", *command], environ)


@command(
    option("--failures", kind=spelling.COUNT, metavar="N", help="How many. Default: 20."),
    option("--seed", kind=spelling.COUNT, help="Fixes their kinds, places and times. Default: 0."),
    option("--kinds", kind=spelling.ITEMS, help="Only these, such as `node,hang`. Default: all."),
    option("--nodes", kind=spelling.COUNT, metavar="N", help="The emulated nodes. Default: 3."),
    option("--nproc-per-node", kind=spelling.COUNT, metavar="N", help="Default: 1."),
    option(
        "--run-options",
        metavar="TEXT",
        help="More options for `everstep run`, in place of `--replica-groups auto`.",
    ),
    option(
        "--checkpoints",
        type=_path,
        metavar="PATH",
        help="The script's folder for checkpoints. The campaign mounts an empty disk over it, "
        "and makes that disk fail.",
    ),
    option(
        "--save-every",
        kind=spelling.COUNT,
        metavar="STEPS",
        help="How often the script saves. Default: 100.",
    ),
    option("--replay", type=_path, metavar="PATH", help="The same training in plain PyTorch."),
    _seconds("--patience", "How long the job may take to recover. Default: 400."),
    option("--results", type=_path, metavar="PATH", help="Default: campaign-results."),
    option(
        "script",
        nargs=argparse.REMAINDER,
        metavar="SCRIPT ...",
        help="The script and its arguments.",
    ),
)
def campaign(args: Namespace) -> int:
    """Put a script through many failures on this machine, and judge the result."""
    import shlex

    from everstep.campaign import course, plan

    given = {name: value for name, value in vars(args).items() if value is not None}
    # "command" is not an option. `_parser` has stored this function under that name.
    del given["command"]
    given["script"] = tuple(args.script)
    if args.run_options is not None:
        given["run_options"] = tuple(shlex.split(args.run_options))
    return course.run(plan.Plan(**given), _without_foreign_variables())


@command(option("topic", nargs="*", help="The name of a page, or words of a heading."))
def help_(args: Namespace) -> None:
    """Print a page or a section of the manual, or list the topics."""
    import pydoc

    from everstep.manual import pages

    if not args.topic:
        _print_line(pages.contents())
        return
    width = shutil.get_terminal_size().columns
    pydoc.pager(pages.look_up(" ".join(args.topic), width) + "\n")


if __name__ == "__main__":
    main()
