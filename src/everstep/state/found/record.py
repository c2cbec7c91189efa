"""Describes what a checkpoint has of the script's variables. This is a stored format."""

import enum

import msgspec

from everstep.state.contents import tags
from everstep.state.found.new_optimizers import Recipe

Path = tuple[str, ...]


class Form(enum.Enum):
    """What is saved of a place."""

    # The value itself.
    DATA = "data"
    # The state of a module or an optimizer.
    STATE = "state"
    # Nothing, since another place has the same object.
    ALIAS = "alias"
    # Nothing, since only the script can make the object.
    LATE = "late"


class Reuse(enum.Enum):
    """How much of the script's present value takes the saved one in place.

    An object that the loop has replaced must stay as it is. After `hidden = zeros`, for example,
    restoring a later `hidden` must not overwrite `zeros`.
    """

    NOTHING = "nothing"
    CONTAINER = "container"
    ALL = "all"


class Entry(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """One saved place."""

    path: Path
    form: Form = Form.DATA
    reuse: Reuse = Reuse.NOTHING
    # The start of the epoch has made the object, so `reuse` holds only once that code has run again.
    is_of_epoch: bool = False
    requires_grad: bool = False
    # This is the state of a random number generator.
    is_generator: bool = False
    # An alias has the path of the other place.
    same_as: Path = ()
    # A state and a late object have the name of their class, and a hash of their shapes or settings.
    class_name: str = ""
    signature: int = 0
    # The place held an object of the same class when the loop began, which had this signature.
    first_signature: int | None = None
    # A late object has a state that changes, as a scheduler does.
    has_state: bool = False
    # The loop has made this optimizer, and a resume can make it again.
    recipe: Recipe | None = None

    @property
    def name(self) -> str:
        """The value's name in the state."""
        return tags.FOUND + ".".join(self.path)


class StructureRecord(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """How the loop has changed the hooks and layers (memory/checks/structure.py)."""

    # Each has how many of a kind of hook or layer there were at the save.
    added: dict[str, int] = {}
    removed: dict[str, int] = {}
    # These variables have changed together with them, and the loop assigns them only literals.
    switches: list[str] = []


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """What a checkpoint has besides the values."""

    entries: list[Entry] = []
    # The fingerprint of each saved variable when the loop began.
    starts: dict[str, int] = {}
    # This is a packed dict of the scalars and short lists that the start of the epoch has seen.
    at_epoch_start: bytes = b""
    # This is a packed list of the path and value of each place that the loop has yet to assign.
    unchanged: bytes = b""
    # Release 0.10 has stored none of the following. These sums of durations are not among the entries.
    times: list[tuple[Path, int | float]] = []
    # The loop has imported these modules.
    modules: list[str] = []
    structure: StructureRecord = StructureRecord()
