"""What a checkpoint has besides the script's objects."""

import msgspec

from everstep.memory.checks.step_check import Integers
from everstep.memory.loaders.splits import Split
from everstep.memory.resizing.resize import RankRecord
from everstep.memory.resuming.same_start import StartRecord
from everstep.memory.resuming.schedule_resume import ScheduleRecord
from everstep.memory.resuming.script_edits import ScriptSetup
from everstep.memory.resuming.succession import SuccessionRecord
from everstep.memory.setup_files import FilesRecord
from everstep.memory.skipping.skips import SavedSkips
from everstep.state.batch_checksum import UNKNOWN
from everstep.state.found.record import Record
from everstep.state.setting_edits import SettingsRecord


class Saved(RankRecord, frozen=True, kw_only=True):
    """One rank's position, and the records of a session's parts. This is a stored format."""

    position: bytes
    integers: Integers = msgspec.field(default_factory=dict)
    steps_in_epoch: int = 0
    batch_checksum: int = UNKNOWN
    # The training has stopped or ended at this step.
    is_last: bool = False
    # Release 0.8 has not recorded this.
    setup: ScriptSetup | None = None
    # Releases before 0.10, and the trainers' adapters, have recorded neither of these.
    found: Record = Record()
    script_checksum: int | None = None
    # This says why a resume must be refused, if an optimizer or an iterator could not be saved.
    why_incomplete: str = ""
    splits: list[Split] = msgspec.field(default_factory=list)
    # Releases before 0.10 have not recorded these.
    schedule: ScheduleRecord | None = None
    succession: SuccessionRecord | None = None
    skips: SavedSkips | None = None
    finite_names: int | None = None
    # Releases before 0.11 have not recorded these.
    began_infinite: list[str] = msgspec.field(default_factory=list)
    files: FilesRecord | None = None
    start: StartRecord | None = None

    def schedule_record(self) -> ScheduleRecord | None:
        if self.schedule is None and self.setup is not None:
            return ScheduleRecord(settings=SettingsRecord(built=self.setup.settings))
        return self.schedule
