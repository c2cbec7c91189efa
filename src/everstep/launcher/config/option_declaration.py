"""What one option of `everstep run` consists of, and which flags and variable its name gives it.

option_table.py declares every option with `option` or `switch`. An option's *kind* parses its value
(settings/spelling.py).
"""

import dataclasses
from typing import Any, NamedTuple, overload

from everstep.settings.spelling import FLAG, Kind, Written

SHORT_FLAGS = {"module": "-m", "redirects": "-r", "tee": "-t"}
# NVIDIA's ft_launcher also knows these options by a second name.
OTHER_FLAGS = {
    "ft_cfg_path": "--fault-tol-cfg-path",
    "ignore_missing_fault_tol_cfg": "--ft-ignore-missing-cfg",
}
# An option's environment variable is usually its name behind EVERSTEP_ or PET_ (`Option.variable`).
# These are the exceptions. With None, the option has no variable.
OTHER_VARIABLES = {
    "replica_group_id": "REPLICA_GROUP_ID",
    "num_replica_groups": "NUM_REPLICA_GROUPS",
    "ft_cfg_path": "PET_FT_CFG_PATH",
    "numa_binding": None,
    "logs_specs": None,
    "print_completion": None,
    "ignore_missing_fault_tol_cfg": None,
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Option:
    """One option. Its name is also its key in a config file, and its attribute of ParsedOptions."""

    # option_table.py fills in `name` and `tool`, from the attribute and the class that declare it.
    name: str = ""
    # The tool that defines the option: "torchrun", "everstep" or "ft_launcher" (NVIDIA's).
    tool: str = ""
    kind: Kind[object]
    help: str
    # The default, as text. If this is None, the option's value is None unless the user gives one.
    default: str | None = None
    # The placeholder for the value in the help, such as HOST:PORT.
    metavar: str = ""
    # The default behaviour in words, for the help, where `default` does not explain it.
    default_in_words: str = ""
    # False for an option that is accepted but ignored. Giving such an option causes a warning.
    # The warning quotes `help`, which then says why the option is not needed.
    has_effect: bool = True
    # The value of a secret option is never printed.
    is_secret: bool = False

    @property
    def flag(self) -> str:
        """Return the main spelling, such as `--max-restarts`, which messages use."""
        return f"--{self.name.replace('_', '-')}"

    @property
    def flags(self) -> tuple[str, ...]:
        """Return all spellings: with dashes, with underscores, and ft_launcher's variants."""
        found = [SHORT_FLAGS.get(self.name), self.flag, f"--{self.name}"]
        found.append(OTHER_FLAGS.get(self.name))
        if self.name.startswith("ft_"):
            key = self.name.removeprefix("ft_")
            dashed = key.replace("_", "-")
            found += [f"--ft-{key}", f"--ft-param-{key}", f"--ft-param-{dashed}"]
            found.append(f"--ft_param_{key}")
        return tuple(dict.fromkeys(flag for flag in found if flag is not None))

    @property
    def usual_flags(self) -> tuple[str, ...]:
        """Return the spellings that the help and the documents show."""
        return tuple(flag for flag in self.flags if "_" not in flag and "-param-" not in flag)

    @property
    def variable(self) -> str | None:
        """Return the environment variable that is read if the command line lacks the option."""
        if self.name in OTHER_VARIABLES:
            return OTHER_VARIABLES[self.name]
        if self.name.startswith("ft_"):
            return None
        # PET is the prefix of torchrun's environment variables.
        prefix = "EVERSTEP" if self.tool == "everstep" else "PET"
        return f"{prefix}_{self.name.upper()}"

    @property
    def is_switch(self) -> bool:
        """Whether the option takes no value on the command line."""
        # FLAG is the kind for true or false. A FLAG without a default does take a value, because
        # the user must be able to say "false", which then differs from "not given".
        return self.kind is FLAG and self.default is not None


@overload
def option[T](kind: Kind[T], purpose: str, *, default: str, **details: Any) -> T: ...
@overload
def option[T](kind: Kind[T], purpose: str, *, default: None = None, **details: Any) -> T | None: ...
def option(kind: Kind[Any], purpose: str, *, default: str | None = None, **details: Any) -> Any:
    """Declare an option. `details` are further fields of Option.

    This returns an Option, which becomes an attribute of a class in option_table.py. The subclass
    ParsedOptions (options.py) stores the parsed value in an instance attribute of the same name. As
    with `dataclasses.field`, the overloads show the type checker the type of that value.
    """
    return Option(kind=kind, help=purpose, default=default, **details)


def switch(purpose: str) -> bool:
    """Declare an option that is off unless it is given."""
    return option(FLAG, purpose, default="0")


class Unquoted(str):
    """A value that has no quotes in the file.

    All values are read as text. This type tells YAML's null, a bare `null`, from the text "null".
    """

    __slots__ = ()


class RawOption(NamedTuple):
    """A value as it was written. Its origin is COMMAND_LINE, or names a variable or a file."""

    value: Written
    origin: str
