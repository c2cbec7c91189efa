"""Decides what happens when the members' scripts have issued different collectives.

The members notice such a *mismatch* before anybody uses a result (collectives/votes.py). The
Stepper then calls the functions here, on every member. There are two ways out:

- If the mismatch involves an *optional* reduction, which a step can do without (such as the
  broadcast of buffers before a forward pass), the members may stop making those, and train on. The
  Stepper tries this only in groups of one rank.
- Otherwise the members find the group whose script is the odd one, and that group ends.

If a learner's script differs, the learner drops out instead of ending. `catch_up_hooks` knows the
learners: in a job that allows them, it is a subclass of NoLearners.
"""

from typing import NoReturn

from everstep.core.types import Quorum
from everstep.errors import ConfigError, PeerLost
from everstep.replica_groups.engine.divergence.comparison import Comparison, are_equal, extremes
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.step.no_learners import NoLearners

_HOW_TO_KEEP_SCRIPTS_ALIKE = (
    "All groups must freeze and unfreeze layers, and call backward() and manager.allreduce, at "
    "the same steps: use manager.current_step() to decide when, not the script's own counter or "
    "this group's data. If only one group needs a forward pass, run it under torch.no_grad(). No "
    "group may skip a batch alone"
)


def agree_to_disable_optional(
    runtime: MemberRuntime,
    catch_up_hooks: NoLearners,
    quorum: Quorum,
    *,
    is_own_operation_required: bool,
    own_reductions: int,
) -> bool:
    """Return whether all members must turn optional reductions off. This is a collective.

    `is_own_operation_required` says that this member's operation in the mismatch is one that the
    step requires. `own_reductions` counts the reductions that this member's script has started
    itself in the step, such as by `manager.allreduce`.

    In a quorum without learners, the first condition below decides. With learners,
    all three must hold, so that the reductions are turned off only if that helps them to join.

    - Some member's operation is optional. For example, a group that makes an extra forward pass
      issues the optional broadcast of the buffers, while the others issue their gradients.
    - Each learner has been in a mismatch before. A first mismatch does not count, since
      it may come from a warm-up pass.
    - All scripts have made the same number of reductions of their own. Otherwise they differ in
      more than their forward passes.
    """
    # A full member says True, so that the answer depends on the learners alone.
    has_differed_before = catch_up_hooks.has_differed if catch_up_hooks.is_learner else True
    flags = [int(is_own_operation_required), int(has_differed_before)]
    # `extremes(n)` is (n, -n), so that a minimum finds both the lowest and the highest n.
    numbers = [*flags, *extremes(own_reductions)]
    # `least` returns each number's minimum over all members. A flag stays 1 only if all set it.
    minima = runtime.process_group.least("which operations are needed", numbers)
    are_all_needed, have_all_differed_before, *own_reduction_extremes = minima
    if are_all_needed:
        return False
    helps_learners = have_all_differed_before and are_equal(*own_reduction_extremes)
    return not catch_up_hooks.has_learners(quorum) or bool(helps_learners)


def blame_odd_script(
    runtime: MemberRuntime,
    catch_up_hooks: NoLearners,
    comparison: Comparison,
    quorum: Quorum,
    operation: str,
) -> NoReturn:
    """Find out whose script is the odd one. `operation` names what this member has issued.

    In a quorum with learners, this raises StepInterrupted, and a learner that differs
    drops out. In any other quorum, it raises ConfigError in the group with the odd script, and
    PeerLost in the others.
    """
    if catch_up_hooks.has_learners(quorum):
        # This always raises.
        catch_up_hooks.blame(operation)
    group = runtime.process_group
    odd_ranks, what = comparison.find_odd_scripts(group, quorum.member_ids, operation)
    text = f"the scripts of the replica groups differ after step {runtime.view().step}: {what}. "
    if group.rank in odd_ranks:
        raise ConfigError(text + _HOW_TO_KEEP_SCRIPTS_ALIKE) from None
    raise PeerLost(text, odd_ranks[0]) from None
