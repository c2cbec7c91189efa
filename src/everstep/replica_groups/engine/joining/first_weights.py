"""Fetches a running job's state once, before this process joins, while the members train.

That way a script never computes with untrained weights, and the members need not pause. Since the
donor keeps training, the fetched pieces come from different steps. catching_up.py makes them exact
later, while this group follows the steps.

The fetch happens at whichever of these comes first:

- The first forward pass of a registered module (`watch`). A script may use its model
  before its first step, for a rollout or an evaluation. The group does not join at that point,
  since its script may have more to register.
- The beginning of the first step, just before the group joins (`before_joining`).

Members that let no group catch up serve only the first case, and only if their script's loop has no
marked start. Such a loop may begin with a rollout. If that pass finds no donor, as when the members
are too few to train, the group joins before the pass. If no job runs, the pass gets the weights
from the checkpoint.

If all donors are busy with other groups, a forward pass waits for its turn. A group that is about
to join does so at once: many groups get the state sooner from each other (core/recovery.py).
"""

import threading
import time
from collections.abc import Callable

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from everstep.core.member.replica_events import LookForDonor
from everstep.core.messages import Activity, Donor
from everstep.errors import GroupDrained, StateMismatch
from everstep.replica_groups.engine.joining.background_fetch import BackgroundFetch
from everstep.replica_groups.engine.joining.serving import pre_join_key, roles_of
from everstep.replica_groups.engine.joining.sliced_fetches import SlicedFetches
from everstep.replica_groups.engine.member.rank_exchange import RankExchange
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.recovery.pieces import Pieces
from everstep.state.arrival import TensorsOfRegion
from everstep.torch_private.tracing import untraced

# `before_joining` does not fetch a state of up to this size. The members send all of it when the
# group enters the quorum.
SMALL_STATE_BYTES = 256 << 10
# The timeout for the lighthouse to name a donor. Without an answer, a group that is about to join
# does so.
ANSWER_TIMEOUT_S = 2.0
# Where the script would otherwise continue with its own weights, the request is repeated this
# often. That outlasts a failover or a restart of the lighthouse.
REQUESTS_MAX = 30
# During the fetch, the lighthouse is asked at this interval whether the donor still trains.
DONOR_CHECK_INTERVAL_S = 0.25
# While all donors are busy, the lighthouse is asked at this interval, for as long as that lasts.
BUSY_INTERVAL_S = 2.0
TRIES_MAX = 3

_NO_ANSWER = (
    "the lighthouse did not report within %.0f s whether other groups hold trained weights. Until "
    "its first step, this group computes with the weights that its script created or loaded"
)


class FirstWeights:
    """Fetches the job's weights before this group joins. Only the training thread calls it.

    Each time a Manager starts, it gets a new FirstWeights object.
    """

    def __init__(self, runtime: MemberRuntime, state: LiveState, fetches: SlicedFetches) -> None:
        self._fetches = fetches
        self._runtime = runtime
        self._state = state
        self._hook: RemovableHandle | None = None
        self._thread = threading.current_thread()
        # The registered modules as the hook has seen them last, and all their submodules. This is a
        # cache, since the hook runs before every call of any module.
        self._modules: dict[str, torch.nn.Module] = {}
        self._submodules: set[torch.nn.Module] = set()
        self._are_weights_trained = False
        self._has_tried = False
        # The lighthouse has named a donor that lets this group catch up.
        self._has_donor_to_catch_up = False
        # What the lighthouse has answered when the Manager started.
        self._first_answer = Donor()
        self._join: Callable[[], None] = lambda: None
        # The early fetch has completed, though its pieces are from different steps.
        self.is_fetched = False
        # Some of this process's tensors have been overwritten.
        self.has_written = False
        # Fetched values of tensors that the script has not created yet, such as an optimizer's
        # moments. They are kept, so catching_up.py need not fetch them again when the group joins.
        self.unplaced_tensors: dict[TensorsOfRegion, torch.Tensor] = {}

    def start(self, join: Callable[[], None]) -> None:
        """Ask whether the job runs, and watch the passes. `join` is for one without a donor."""
        self._join = join
        self._first_answer = self.wait_for_answer()
        self.watch(are_trained=self._first_answer.exists or self._first_answer.has_unmarked_loop)

    def watch(self, *, are_trained: bool) -> None:
        """Have the first forward pass get the job's weights, which are known to be trained or not."""
        self._are_weights_trained |= are_trained
        if self._hook is None:
            # Scripts also call submodules directly, and only a global hook sees those calls.
            self._hook = register_module_forward_pre_hook(self._on_forward)

    def _on_forward(self, module: torch.nn.Module, inputs: object) -> None:
        # In compiled code the call breaks the graph, which `fullgraph=True` does not allow.
        if self._are_weights_trained or not torch.compiler.is_compiling():
            self._before_forward(module, inputs)

    def stop_watching(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def forget(self) -> None:
        """Let go of what the early fetch has left, since this rank gets or has the whole state."""
        self.unplaced_tensors = {}

    def note_state_held(self) -> None:
        """Note that this rank holds the job's state, which makes the early fetch obsolete."""
        self._fetches.withdraw()
        self.forget()
        self.has_written = False

    def before_joining(self) -> bool:
        """Fetch the state now, if there is a donor and the state exceeds SMALL_STATE_BYTES.

        Return whether the lighthouse has named a donor that lets groups catch up, now or for an
        earlier forward pass.
        """
        may_fetch = not self._has_tried and _lets_catch_up(self._ask_for_donor())
        # `save()` calls the modules' `state_dict()`, which may be a collective. So all ranks of the
        # group call `save()`, or none.
        if not self._is_true_on_any_rank(may_fetch, "first weights"):
            return self._has_donor_to_catch_up
        own_state = self._state.save()
        if may_fetch and bytes_in(own_state) > SMALL_STATE_BYTES:
            self._fetch(own_state, self._ask_for_donor)
        return True

    def is_job_running(self) -> bool:
        """Return whether other groups hold the job's state. All ranks call this together, once."""
        donor = self.wait_for_answer()
        # A donor `exists` if some member can serve its state while it trains. With `has_holders`,
        # members have the state, but send it only when this group joins.
        return self._is_true_on_any_rank(donor.exists or donor.has_holders, "job running")

    def _is_true_on_any_rank(self, condition: bool, name: str) -> bool:
        ranks = RankExchange(self._runtime)
        answers = ranks.exchange(name, bytes([condition]), awaited="to join the job")
        # That leaves this rank marked as COMPUTING, but it has not joined yet.
        self._runtime.timekeeper.mark(Activity.STARTING)
        return bytes([True]) in answers

    @untraced
    def _before_forward(self, module: torch.nn.Module, _: object) -> None:
        """Fetch the weights if the training thread calls a registered module, or a part of one."""
        if threading.current_thread() is not self._thread:
            return
        modules = dict(self._state.registry.modules)
        if modules != self._modules:
            self._modules = modules
            self._submodules = {
                part for registered in modules.values() for part in registered.modules()
            }
        if module not in self._submodules:
            return
        # A wrapped module's pass with gradients joins the job, and so gets the whole state.
        joins = torch.is_grad_enabled() and module in modules.values()
        if joins and not _lets_catch_up(self._first_answer):
            return
        registry = self._state.registry
        # Until the script has an optimizer, a pass belongs to its setup, and is no rollout.
        may_be_rollout = bool(registry.wrapped_optimizers or registry.optimizers)
        answer = self._first_answer
        if may_be_rollout and not answer.exists and self._runtime.has_lighthouse:
            # The job may have begun, or got enough members, while this script was setting up.
            answer = self.wait_for_answer()
        is_job_elsewhere = answer.exists or answer.has_unmarked_loop
        may_read = self._state.checkpoints.can_read_early and not is_job_elsewhere
        if not (may_be_rollout or answer.exists or may_read):
            return
        self.stop_watching()
        # The state must not become inference tensors, which no optimizer could update.
        with torch.inference_mode(mode=False):
            # Save only the modules. Saving an es.Optimizer would start its search for schedulers,
            # which the script may not have created yet.
            if answer.exists:
                self._fetch(self._state.save_parts(modules), self._wait_for_donor)
            elif may_read:
                self._read_checkpoint(modules)
            if may_be_rollout and answer.has_unmarked_loop and not self.is_fetched:
                self._join()

    def _read_checkpoint(self, modules: dict[str, torch.nn.Module]) -> None:
        own_state = self._state.save_parts(modules)
        if (saved := self._state.checkpoints.read_early(own_state)) is not None:
            self.has_written = True
            self._state.load_parts(saved, modules, own_state)

    def _fetch(self, own_state: dict[str, object], find_donor: Callable[[], Donor]) -> None:
        """Fetch from the donor that the lighthouse names, if any. Try up to TRIES_MAX times."""
        self._has_tried = True
        timekeeper = self._runtime.timekeeper
        timekeeper.mark(Activity.RECOVERING)
        with timekeeper.section("state"):
            for _ in range(TRIES_MAX):
                donor = find_donor()
                self._has_donor_to_catch_up |= _lets_catch_up(donor)
                if not donor.addresses:
                    break
                should_retry = self._fetch_from(donor, own_state)
                if not should_retry:
                    break
        timekeeper.mark(Activity.STARTING)

    def _fetch_from(self, donor: Donor, own_state: dict[str, object]) -> bool:
        """Fetch the state from this donor. Return whether to try again."""
        runtime = self._runtime
        started_at = time.monotonic()

        def all_chunks(pieces: Pieces) -> range:
            return range(pieces.chunk_count)

        # `pieces` receives the state into our own tensors. `roles` tells it which of those tensors
        # are weights, and which are an optimizer's state.
        pieces = Pieces(
            own_state,
            roles=roles_of(self._state.registry),
            choose=all_chunks,
            reusable_regions=self.unplaced_tensors,
        )
        address = donor.addresses[runtime.group_rank]
        runtime.log.info("copying the weights from a running group")
        runtime.log.debug("fetching the weights from=%s, which keeps training", donor.name)
        key = pre_join_key(runtime)
        fetch = BackgroundFetch(self._fetches.read_inexactly(address, key, pieces, donor.name))
        fetch.start()
        try:
            while not fetch.has_ended(DONOR_CHECK_INTERVAL_S):
                # Abandon the fetch if the lighthouse no longer names this donor. If it does not
                # answer at all, the fetch continues.
                if self._ask_for_donor(current=donor) != donor:
                    break
        finally:
            fetch.stop()
            self.has_written |= bool(pieces.fetched)
        if fetch.state is None:
            self._fetches.withdraw()
            runtime.log.info("copying the weights failed: %s", fetch.error)
            # A StateMismatch is not an error yet, and no reason to retry. The state is checked
            # again when the group joins, after its script has registered everything.
            return not isinstance(fetch.error, StateMismatch)
        self.unplaced_tensors.update(pieces.new_regions())
        # Call `load_state_dict()` only on the modules. The other parts wait until the group joins.
        self._state.load_parts(fetch.state, self._state.registry.modules, own_state)
        self.is_fetched = True
        sent = sum(pieces.report.bytes_from.values())
        took_ms = (time.monotonic() - started_at) * 1e3
        runtime.log.debug("fetched the weights sent=%d fetch_ms=%.1f", sent, took_ms)
        return False

    def _wait_for_donor(self) -> Donor:
        """Ask the lighthouse until a donor is free, or there is none."""
        donor = self.wait_for_answer()
        if donor.are_all_busy:
            self._runtime.log.info("waiting for the weights: all donors are busy with other groups")
        while donor.are_all_busy:
            self._runtime.wait_until(lambda view: view.has_left, BUSY_INTERVAL_S)
            donor = self._ask_for_donor(current=donor)
        return donor

    def wait_for_answer(self) -> Donor:
        """Ask the lighthouse until it answers, since silence does not mean that no job runs."""
        for request in range(REQUESTS_MAX):
            if (donor := self._request(reads_from="")) is not None:
                return donor
            if request == 0:
                self._runtime.log.info("the lighthouse has not answered yet; asking again")
        self._runtime.log.warning(_NO_ANSWER, REQUESTS_MAX * ANSWER_TIMEOUT_S)
        return Donor()

    def _ask_for_donor(self, current: Donor | None = None) -> Donor:
        """Ask the lighthouse for a donor. Without a timely answer, the `current` one stands.

        A Donor without addresses means that there is nobody to fetch from.
        """
        current = current or Donor()
        return self._request(reads_from=current.name) or current

    def _request(self, reads_from: str) -> Donor | None:
        """Ask the lighthouse for a donor once, and return None if no answer comes in time.

        `reads_from` names the donor from which this rank is fetching already, or is "".
        """
        runtime = self._runtime
        answers_before = runtime.view().donors_named
        runtime.feed(LookForDonor(reads_from=reads_from))
        has_answer = runtime.wait_until(
            lambda view: view.donors_named > answers_before, ANSWER_TIMEOUT_S
        )
        runtime.check()
        view = runtime.view()
        if view.has_left:
            raise GroupDrained
        return view.donor if has_answer else None


def _lets_catch_up(donor: Donor) -> bool:
    return donor.exists and not donor.is_only_for_passes


def bytes_in(value: object) -> int:
    """Return the size of the tensors and arrays in a state."""
    if isinstance(value, dict):
        return sum(map(bytes_in, value.values()))
    if isinstance(value, list | tuple):
        return sum(map(bytes_in, value))
    return int(getattr(value, "nbytes", 0))
