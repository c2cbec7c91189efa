"""The kinds of step. A kind is one letter, which says which optimizer steps, if any.

The letters are sent to joiners and stored in checkpoints, so do not change which letter means what.
"""

# The first wrapped optimizer has this letter, and the others have the letters that follow it.
FIRST_OPTIMIZER = "A"
# The script has reduced tensors of its own between two optimizer steps. Those reductions count as a
# separate step, with this letter.
ONLY_REDUCTIONS = "-"
# The script has asked for the vote directly, as with `Manager.should_commit`. It steps an optimizer
# that the Manager does not know.
BY_SCRIPT = "!"
# The step was skipped, as by a GradScaler, so its optimizer is unknown. This matches any letter.
ANY_OPTIMIZER = "?"
