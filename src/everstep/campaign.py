"""The public API for scripts under `everstep campaign`. Its code is in commands/fault_injection/."""

from everstep.commands.fault_injection.probe import note_batch

__all__ = ["note_batch"]
