"""The options of `everstep run`: one table, of which parser, help, files, variables and documents are made.

Every value is text until `read` has decided between the command line, the environment, the files and the default. A
value that its option cannot have is a ConfigError; a malformed command line prints the usage, and exits with 2. No
torch is needed.

A line of the table has a mark, the name, how a value is written, the default (`-`: none), and what the option is for:

    *   one of the usual ones, which `--help` shows; `--help-all` shows all
    ~   accepted without effect: one warning names all that were given
    !   refused
"""

import argparse
import collections
import dataclasses
import difflib
import functools
import logging
import math
import re
import signal
import sys
import textwrap
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from everstep.errors import ConfigError
from everstep.rendezvous_conf import check_key

TABLE = """
torchrun
* nnodes                    nodes    1:1      Nodes, N or MIN:MAX; of one replica group, where there are several.
* nproc_per_node            text     1        Workers on each node, of one replica group: a number, auto, gpu or cpu.
* rdzv_backend              text     static   How nodes meet: static, c10d or everstep. All meet at a lighthouse.
* rdzv_endpoint             text     ''       Where nodes meet, HOST:PORT. The lighthouse is in the agent of that node,
                                              unless one runs there already.
* rdzv_id                   text     none     The job's id at the lighthouse. Default: EVERSTEP_JOB_ID, else `default`;
                                              a random one for a node that is alone.
  rdzv_conf                 pairs    ''       More of the rendezvous, KEY=VALUE,KEY=VALUE: docs/rendezvous.md.
                                              `ranks` says where ranks come from. Keys that set timeouts of c10d's
                                              store have no effect.
* standalone                flag     0        Meet on this node alone, or at the lighthouse of --lighthouse.
* node_rank                 int      0        This node's rank, whatever the backend. Node 0 has the lighthouse.
* master_addr               text     127.0.0.1 Address of node 0, for the static backend; the workers' MASTER_ADDR.
* master_port               int      -        The workers' MASTER_PORT there; 29500 by default. The lighthouse of
                                              the job's agents has the port 10,000 below; above, up to 20000.
  local_addr                text     -        Where others reach this node. Default: as the lighthouse does.
* max_restarts              int      0        Restarts after failures before giving up, a budget of the job.
~ monitor_interval          number   0.1      Deaths are noticed as they happen.
~ start_method              spawn|fork|forkserver spawn    Scripts are started as `python SCRIPT`.
  role                      text     default  Role of the workers.
* module                    flag     0        SCRIPT is a module, as of `python -m`.
  no_python                 flag     0        SCRIPT is any program; run it as it is.
  run_path                  flag     0        Run SCRIPT as a script. Wins over --no-python and -m.
  virtual_local_rank        flag     0        LOCAL_RANK is 0, and each worker sees its own device alone.
  numa_binding              node|socket|exclusive|core-complex -        Bind each worker to the CPUs near its GPU.
  signals_to_handle         signals  SIGTERM,SIGINT,SIGHUP,SIGQUIT Signals that are passed on to the workers.
  shutdown_timeout          int      -        Seconds from the first signal to SIGKILL. Default:
                                              TORCH_ELASTIC_SHUTDOWN_TIMEOUT, else 30.
* log_dir                   text     -        Folder of the workers' logs.
* redirects                 streams  0        Streams that go to files: 0 none, 1 stdout, 2 stderr, 3 both; or
                                              RANK:0-3,RANK:0-3.
* tee                       streams  0        Streams that go to files and the console, likewise.
  local_ranks_filter        ranks    ''       Whose output the console shows, RANK,RANK.
  duplicate_stdout_filters  list     ''       Lines of stdout with one of these words go to a file, too.
  duplicate_stderr_filters  list     ''       The same of stderr.
~ logs_specs                text     -        --log-dir, --redirects, --tee and the filters say where output goes.
~ event_log_handler         text     null     `everstep events` tells what happens.

everstep
* replica_groups            int      -        Replica groups on this node; its devices are split between them.
* replica_group_id          text     -        Name of this node's replica group; several get it with a number.
  num_replica_groups        int      -        Replica groups that the first step waits for, on all nodes. Where nodes
                                              have a rank, those beyond are spares.
  share_devices             flag     0        Every replica group sees all devices of this node.
  restart_policy            any-failed|min-healthy|group -   What a failure restarts: all; all, once too few nodes are
                                              healthy; the failed group, which is the default with replica groups.
  health_check              text     -        Command that ends with 0 where this node is healthy. It runs before the
                                              node joins, and after each failure of a worker here. Else the node is
                                              left out of the job until `everstep nodes admit`. `off`: no quick checks
                                              of disk, shared memory and GPUs either.
  max_node_failures         int      0        Failures of workers on this node within an hour, or crashes of the
                                              node itself, that leave it out likewise; 0: any number.
* lighthouse                text     -        HOST:PORT or URL of a lighthouse that runs already.
* token_file                text     -        File of the job token, mode 0600.
  tls_ca                    text     -        PEM file of authorities for an https lighthouse.
  no_standby                flag     0        No interpreters that wait with torch imported. Restarts are slower.
  preload                   list     ''       Modules that standbys import too, A,B.
* log_level                 debug|info|warning|error info     Of the agent; debug: with what groups, nodes and the
                                              lighthouse say to each other.
* config                    text     -        YAML file with the same names; the command line wins.

ft_launcher
  workers_stop_timeout      number   -        The same as --shutdown-timeout, which wins.
  term_timeout              number   -        Seconds from the signal that ends the agent, which its workers get too,
                                              to their SIGKILL. Default: --shutdown-timeout.
  ft_cfg_path               text     -        YAML file with a section `fault_tolerance`, at any depth.
  ignore_missing_fault_tol_cfg flag     0        The file of --ft-cfg-path need not have that section.
  ft_initial_rank_heartbeat_timeout limit    -        From the start of the script to its first heartbeat or section:
                                              imports, joining, loading a checkpoint.
  ft_rank_heartbeat_timeout limit    -        Between heartbeats, once a rank has sent one. Not given: learned.
  ft_rank_section_timeouts  sections ''       Of each section by name. One that is not named is learned.
  ft_rank_out_of_section_timeout limit    -        Between two sections, once a rank has used one. Not given: learned.
  ft_safety_factor          number   5        A learned limit is this times the longest interval of late.
  ft_rank_termination_signal signal   SIGKILL  Goes to a hung rank's whole process group, with SIGCONT; another one
                                              than SIGKILL is followed by SIGKILL after 10 s.
  ft_timeouts               auto|given auto     `auto`: limits that are not given are learned. `given`: only what is
                                              given or calculated limits a rank. (Ours, as the next four.)
  ft_learned_timeout_floor  number   10       No learned limit of a section is shorter.
  ft_learned_mixed_timeout_floor number   300      The same between heartbeats and outside of sections.
  ft_stopped_timeout        limit    30       Of a process that a signal has stopped.
  ft_uninterruptible_timeout limit    600      Of a process that waits for a disk, network file system or driver.
  ft_max_no_progress_cycles int      3        Restarts in a row that pass no step beyond the one before, after which
                                              they stop (exit code 93). 0: never.
  ft_restart_policy         any-failed|min-healthy|group -        The same as --restart-policy.
  ft_use_infra_group_rank   flag     -        The same as --rdzv-conf ranks=infrastructure; false: previous.
! ft_control_only           flag     0        Not supported: run `everstep lighthouse` on that host.
"""
# More of ft_launcher's keys: of what Everstep does by itself, by other means, or not at all.
WITHOUT_EFFECT = """
log_level rdzv_impl workload_check_interval restart_check_interval skip_section_response segment numa_bind_strict
node_health_check_interval node_health_check_endpoint segment_health_check_dir enable_nic_healthcheck enable_nic_monitor
pci_topo_file link_down_path_template link_state_path_template enable_dist_storage_healthcheck storage_healthcheck_path
storage_health_check_path num_warmup_iterations min_progress_iterations checkpoint_iteration_file install_exception_hook
timeout_dump_enabled timeout_dump_tools timeout_dump_sections timeout_dump_local_root timeout_dump_capture_timeout
timeout_dump_max_capture_bytes timeout_dump_poll_interval timeout_dump_upload_attempts timeout_dump_shutdown_grace
timeout_dump_pyspy timeout_dump_gdb timeout_dump_cuda_gdb timeout_dump_cuda_gdb_mode timeout_dump_gdb_command_file
timeout_dump_cuda_gdb_command_file no_restart_exit_code check_remaining_processes gpu_memory_reclaim_timeout
gpu_memory_tolerance_mb gpu_memory_poll_interval per_cycle_applog_prefix nvrx_logfile enable_log_server log_server_port
log_aggregator_count log_leaf_max_queue_chunks log_server_log_prefix log_server_graceful_shutdown_timeout cycle_info_dir
cycle_info_job_id cycle_info_end_reports attribution_endpoint attribution_startup_timeout attribution_llm_api_key_file
attribution_llm_base_url attribution_llm_model attribution_analysis_backend attribution_compute_timeout
attribution_log_level attribution_export_url attribution_stop_action
"""
MORE_FLAGS = {"module": "-m", "redirects": "-r", "tee": "-t", "ft_cfg_path": "--fault-tol-cfg-path"}
VARIABLES = {
    "replica_group_id": "REPLICA_GROUP_ID",
    "num_replica_groups": "NUM_REPLICA_GROUPS",
    "numa_binding": None,
    "logs_specs": None,
    "ignore_missing_fault_tol_cfg": None,
}
TITLES = {
    "torchrun": "torchrun's options",
    "everstep": "Everstep's options",
    "ft_launcher": "rank monitoring",
}
SCRIPT, SCRIPT_ARGS, HELP_ALL = "training_script", "training_script_args", "--help-all"
SECTION = "fault_tolerance"
NODES_MAX = 100_000
COMMAND_LINE = "command line"
# of no interest to who trains
PROTOCOL = ("everstep.lighthouse", "everstep.link", "everstep.rendezvous")
# options that may be a table in a file
TABLES = {"rdzv_conf": "=", "ft_rank_section_timeouts": ":"}
STREAMS = {"0": 0, "1": 1, "2": 2, "3": 3}
WORDS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


# ---- how values are written


@dataclasses.dataclass(frozen=True)
class Kind:
    """`said`: what people are told that a value must be. `read` raises ValueError or KeyError for any other."""

    said: str
    read: Callable[[str], Any]

    def of(self, text: str, where: str) -> Any:
        """Raises ConfigError, which begins with `where` it was said."""
        try:
            return self.read(text)
        except (ValueError, KeyError):
            raise ConfigError(f"{where}={text!r} must be {self.said}") from None


def _flag(text: str) -> bool:
    return WORDS[text.lower()] if text.lower() in WORDS else int(text) != 0


def _count(text: str) -> int:
    if int(text) < 0:
        raise ValueError
    return int(text)


def _nodes(text: str) -> tuple[int, int]:
    low, _, high = text.partition(":")
    nodes = int(low), int(high or low)
    if not 0 < nodes[0] <= nodes[1] <= NODES_MAX:
        raise ValueError
    return nodes


def _number(text: str) -> float:
    if not 0 <= float(text) < math.inf:
        raise ValueError
    return float(text)


def _limit(text: str) -> float | None:
    if text.lower() in ("null", "none", ""):
        return None
    if _number(text) == 0:
        raise ValueError
    return float(text)


def _list(text: str) -> tuple[str, ...]:
    return (
        tuple(item.replace("\0", ",") for item in text.replace(",,", "\0").split(","))
        if text
        else ()
    )


def _pairs(text: str, sign: str = "=") -> dict[str, str]:
    pairs = [part.rpartition(sign) for part in text.split(",") if part.strip()]
    found = {name.strip(): value.strip() for name, _, value in pairs}
    if "" in found or len(found) < len(pairs):
        raise ValueError
    return found


def _sections(text: str) -> dict[str, float | None]:
    return {name: _limit(limit) for name, limit in _pairs(text, ":").items()}


def _streams(text: str) -> Mapping[int, int]:
    """Of each local rank."""
    if ":" in text:
        return collections.defaultdict(
            int, {int(rank): STREAMS[which] for rank, which in _pairs(text, ":").items()}
        )
    return collections.defaultdict(functools.partial(int, text), {0: STREAMS[text]})


def _signal(text: str) -> int:
    return signal.Signals(int(text)) if text.isdecimal() else signal.Signals[text.upper()]


def _signals(text: str) -> tuple[int, ...]:
    found = tuple(
        dict.fromkeys(signal.Signals[name.strip()] for name in text.split(",") if name.strip())
    )
    if {signal.SIGKILL, signal.SIGSTOP} & {*found}:
        raise ValueError
    return found


KINDS = {
    "text": Kind("one text", str),
    "int": Kind("a whole number, 0 or more", _count),
    "nodes": Kind(f"a number of nodes, or MIN:MAX, from 1 to {NODES_MAX}", _nodes),
    "number": Kind("a number, 0 or more", _number),
    "limit": Kind("a number of seconds, or null", _limit),
    "flag": Kind("1 or 0", _flag),
    "list": Kind("a list", _list),
    "pairs": Kind("KEY=VALUE,KEY=VALUE", _pairs),
    "ranks": Kind(
        "local ranks: 0,1,2", lambda text: frozenset(map(int, text.split(","))) if text else None
    ),
    "streams": Kind(
        "0 (none), 1 (stdout), 2 (stderr), 3 (both), or these of local ranks: 0:1,1:2", _streams
    ),
    "signals": Kind("signals that can be handled: SIGTERM,SIGUSR1", _signals),
    "sections": Kind("a list, name:seconds,name:null", _sections),
    "signal": Kind("a signal, such as SIGTERM", _signal),
}


# ---- the table


@dataclasses.dataclass(frozen=True, kw_only=True)
class Option:
    """`name` is the key in a configuration file; `of`: torchrun, everstep or ft_launcher; `default` is text, too."""

    name: str
    of: str
    mark: str
    kind: Kind
    default: str | None = None
    help: str

    @property
    def flag(self) -> str:
        """As people are told of it."""
        return f"--{self.name.replace('_', '-')}"

    @property
    def flags(self) -> tuple[str, ...]:
        """With dashes and with underscores; those of `ft_…` also as older releases of ft_launcher had them."""
        more = MORE_FLAGS.get(self.name, "")
        found = (
            [more, self.flag, f"--{self.name}"]
            if len(more) == 2
            else [self.flag, f"--{self.name}", more]
        )
        if self.name.startswith("ft_"):
            key = self.name[3:]
            found += [
                f"--ft-{key}",
                f"--ft-param-{key}",
                f"--ft-param-{self.flag[5:]}",
                f"--ft_param_{key}",
            ]
        return tuple(dict.fromkeys(filter(None, found)))

    @property
    def variable(self) -> str | None:
        if self.name in VARIABLES or (self.name.startswith("ft_") and self.name != "ft_cfg_path"):
            return VARIABLES.get(self.name)
        return f"{'EVERSTEP' if self.of == 'everstep' else 'PET'}_{self.name.upper()}"


def _options() -> Iterator[Option]:
    of = ""
    for line in re.sub(r"\n {20,}", " ", TABLE).strip().splitlines():
        if " " not in line:
            of = line or of
            continue
        name, how, default, text = line[1:].split(None, 3)
        choices = tuple(how.split("|")) if "|" in how else ()
        kind = Kind(
            f"one of {', '.join(choices)}", dict(zip(choices, choices, strict=True)).__getitem__
        )
        yield Option(
            name=name,
            of=of,
            mark=line[0],
            kind=kind if choices else KINDS[how],
            default=None if default == "-" else default.strip("'"),
            help=text,
        )
    for key in WITHOUT_EFFECT.split():
        yield Option(
            name=f"ft_{key}", of="ft_launcher", mark="~", kind=KINDS["text"], help="Needless here."
        )


OPTIONS = tuple(_options())
BY_NAME = {option.name: option for option in OPTIONS}


# ---- the command line


def make_parser(prog: str = "everstep run", *, shows_all: bool = False) -> argparse.ArgumentParser:
    """As torchrun's, but that each value is text, and the script may be missing: a file may name it."""
    without_effect = ", ".join(option.flag for option in OPTIONS if option.mark == "~")
    parser = _Parser(
        prog=prog,
        usage=f"{prog} [OPTIONS] SCRIPT [ARGUMENTS]",
        description="Start, watch and restart the workers of a training job. Takes every option of torchrun.",
        epilog=f"Accepted without effect: {without_effect}"
        if shows_all
        else f"{HELP_ALL} shows the other options; docs/launcher.md has them, too.",
        argument_default=argparse.SUPPRESS,
        formatter_class=_Help,
        add_help=False,
    )
    parser.add_argument("-h", "--help", HELP_ALL, action="help", help=argparse.SUPPRESS)
    groups = {of: parser.add_argument_group(title) for of, title in TITLES.items()}
    for option in sorted(OPTIONS, key=lambda option: option.mark != "*"):
        is_shown = option.mark == "*" or (shows_all and option.mark != "~")
        said = option.help.replace("%", "%%") if is_shown else argparse.SUPPRESS
        takes_none = option.kind is KINDS["flag"] and option.default is not None
        how: dict[str, Any] = {"action": "store_const", "const": "1"} if takes_none else {}
        groups[option.of].add_argument(*option.flags, dest=option.name, help=said, **how)
    parser.add_argument(SCRIPT, nargs="?", help=argparse.SUPPRESS)
    parser.add_argument(SCRIPT_ARGS, nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    return parser


class _Help(argparse.HelpFormatter):
    """One spelling of each option is enough, and so is one name for its value."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=26)

    def _format_action_invocation(self, action: argparse.Action) -> str:
        return ", ".join(
            flag for flag in action.option_strings if "_" not in flag and "-param-" not in flag
        )

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return textwrap.fill(
            text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False
        )


class _Parser(argparse.ArgumentParser):
    """An abbreviation that torchrun understands means the same here, whatever options we have beside its own."""

    def _get_option_tuples(self, option_string: str) -> list[Any]:
        actions = {entry[0].dest: entry for entry in super()._get_option_tuples(option_string)}
        if len(actions) > 1:
            actions = {
                n: e for n, e in actions.items() if n in BY_NAME and BY_NAME[n].of == "torchrun"
            } or actions
        # What may mean several is unknown: argparse would refuse it even among the script's own arguments.
        return list(actions.values()) if len(actions) == 1 else []

    def error(self, message: str) -> NoReturn:
        if message.startswith("unrecognized arguments: "):
            flags = [flag for option in OPTIONS for flag in option.flags]
            names = [word.partition("=")[0] for word in message.split() if word.startswith("--")]
            found = [
                near[0] for name in names if (near := difflib.get_close_matches(name, flags, n=1))
            ]
            message += f"; did you mean {', '.join(found).replace('_', '-')}?" if found else ""
        super().error(message.replace(SCRIPT, "SCRIPT"))


# ---- values


class Said(NamedTuple):
    """`value` is text, or the items of a list; `origin`: COMMAND_LINE, or the name of the variable or the file."""

    value: str | tuple[str, ...]
    origin: str


class Values:
    """Of every option, by its name: `values.nnodes`. `script` is "" where there is none."""

    def __init__(self, said: Mapping[str, Said]) -> None:
        self._said = {name: one for name, one in said.items() if name in BY_NAME}
        self._values = {option.name: self._read(option) for option in OPTIONS}
        self.script = "".join(said[SCRIPT].value) if SCRIPT in said else ""
        args = said[SCRIPT_ARGS].value if SCRIPT_ARGS in said else ()
        self.script_args = _list(args) if isinstance(args, str) else args

    def __getattr__(self, name: str) -> Any:
        return self._values[name]

    @property
    def has_groups(self) -> bool:
        return self.is_given("replica_groups") or self.is_given("replica_group_id")

    def is_given(self, name: str) -> bool:
        return name in self._said

    def named(self, name: str) -> str:
        """What an error calls it: the option, and the variable or file where that is where it was said."""
        flag, origin = BY_NAME[name].flag, self.said(name)[1]
        return f"{flag} ({origin})" if self.is_given(name) and origin != COMMAND_LINE else flag

    def said(self, name: str) -> Said:
        return self._said.get(name) or Said(BY_NAME[name].default or "", "default")

    def _read(self, option: Option) -> Any:
        said = self.said(option.name).value if self.is_given(option.name) else option.default
        if said is None or isinstance(said, tuple):
            return said
        return option.kind.of(said, self.named(option.name))


def read(
    arguments: Sequence[str], environ: Mapping[str, str], prog: str = "everstep run"
) -> Values:
    """The command line wins over the environment, that over the files, and each says where a value is from."""
    line = vars(make_parser(prog, shows_all=HELP_ALL in arguments).parse_args(arguments))
    if SCRIPT not in line:
        line.pop(SCRIPT_ARGS, None)
    above = {
        o.name: Said(environ[o.variable], o.variable)
        for o in OPTIONS
        if o.variable and environ.get(o.variable)
    }
    above |= {
        name: Said(tuple(v) if isinstance(v, list) else v, COMMAND_LINE) for name, v in line.items()
    }
    config = _config_file(str(above["config"].value)) if "config" in above else {}
    said = config | above
    if "ft_cfg_path" in said:
        said = (
            config
            | _ft_file(str(said["ft_cfg_path"].value), "ignore_missing_fault_tol_cfg" in said)
            | above
        )
    says_how = {"nnodes", "standalone", "rdzv_endpoint", "lighthouse"} & said.keys()
    # of an older PyTorchJob, say
    if environ.get("RANK") and environ.get("WORLD_SIZE", "1") != "1" and not says_how:
        raise ConfigError(
            f"RANK={environ['RANK']} and WORLD_SIZE={environ['WORLD_SIZE']} are set, and nothing says where the nodes "
            "meet: give --nnodes, --node-rank, --master-addr and --master-port, or --standalone if this node is alone"
        )
    return Values(said)


def show(arguments: Sequence[str], environ: Mapping[str, str]) -> None:
    """Print every value, as it would be for `everstep run` with the same arguments, and where it was said."""
    values = read(arguments, environ, "everstep config show")
    width = max(len(option.flag) for option in OPTIONS)
    for option in OPTIONS:
        value, origin = values.said(option.name)
        sys.stdout.write(
            f"{option.flag:{width}}  {value if isinstance(value, str) else ','.join(value)}  ({origin})\n"
        )
    sys.stdout.write(f"{SCRIPT:{width}}  {' '.join([values.script, *values.script_args])}\n")


def log_as_said(values: Values) -> None:
    """Also what was said and has no effect."""
    level = getattr(logging, values.log_level.upper())
    logging.getLogger("everstep").setLevel(level)
    for name in PROTOCOL if level > logging.DEBUG else ():
        logging.getLogger(name).setLevel(max(level, logging.WARNING))
    if vain := [o for o in OPTIONS if o.mark == "~" and values.is_given(o.name)]:
        said = ", ".join(f"{values.named(o.name)} ({o.help[:-1]})" for o in vain)
        logging.getLogger("everstep.launcher").warning("without effect here: %s", said)


# ---- files


def _config_file(path: str) -> dict[str, Said]:
    where = f"--config {path}"
    table = _yaml(path, where)
    if not isinstance(table, dict):
        raise ConfigError(
            f"{where} must be a table of options (`nnodes: 2`), not a {type(table).__name__}"
        )
    return _said_in(table, path, where, "", {*BY_NAME, SCRIPT, SCRIPT_ARGS} - {"config"})


def _ft_file(path: str, may_lack_section: bool) -> dict[str, Said]:
    """Also an error where it says something, but has no such section."""
    where = f"--ft-cfg-path {path}"
    table = _yaml(path, where)
    section = _find_section(table)
    if section is None and table and not may_lack_section:
        raise ConfigError(f"{where} has no section {SECTION}, at any depth")
    if not isinstance(section or {}, dict):
        raise ConfigError(f"{where}: {SECTION} must be a table")
    known = {name[3:] for name in BY_NAME if name.startswith("ft_") and name != "ft_cfg_path"}
    return _said_in(section or {}, path, f"{where}: {SECTION}", "ft_", known)


def _find_section(table: object) -> Any:
    """The first `fault_tolerance` at any depth, as NVIDIA's launcher finds it."""
    if isinstance(table, dict):
        if SECTION in table:
            return table[SECTION] or {}
        table = list(table.values())
    if isinstance(table, list):
        return next((found for item in table if (found := _find_section(item)) is not None), None)
    return None


def _said_in(
    table: Mapping[Any, Any], path: str, where: str, prefix: str, known: Collection[str]
) -> dict[str, Said]:
    found = {}
    for key, value in table.items():
        name = str(key).replace("-", "_").strip()
        check_key(f"{where}: ", name, known)
        option = BY_NAME.get(prefix + name)
        if isinstance(value, list) and (option is None or option.kind is KINDS["list"]):
            value = tuple(map(str, value))
        elif isinstance(value, dict) and option is not None and option.name in TABLES:
            value = ",".join(f"{word}{TABLES[option.name]}{said}" for word, said in value.items())
        elif not isinstance(value, str):
            raise ConfigError(
                f"{where}: {name} is {value!r}; give {option.kind.said if option else 'the path'}"
            )
        found[prefix + name] = Said(value, path)
    return found


def _yaml(path: str, where: str) -> Any:
    """Every value is the text that is there: YAML 1.1 takes `1:4` for 64, and `no` for false."""
    import yaml

    try:
        return yaml.load(Path(path).read_text(encoding="utf-8"), Loader=yaml.BaseLoader) or {}
    except OSError as error:
        raise ConfigError(f"{where} cannot be read: {error.strerror}") from error
    except (yaml.YAMLError, RecursionError, ValueError) as error:
        raise ConfigError(f"{where} is no YAML: {' '.join(str(error).split())}") from error
