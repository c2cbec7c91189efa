"""The actions of jobs, of the storage and of the user, and what must hold after each."""

import contextlib
import copy
import functools
import io
import math
import re
import zipfile

import fsspec
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from everstep import cli
from everstep.commands import memory_rollback
from everstep.core.memory.choice import Bounds, ResumeAction
from everstep.errors import EverstepError
from everstep.storage import names, rollback
from everstep.storage.directory import Directory
from everstep.storage.directory_writer import RETRY_S
from everstep.storage.heartbeat import SILENT_S
from everstep.storage.selection import select
from tests.memory.model.bucket import Killed, ModelClock
from tests.memory.model.job import KEEP_EVERY, ROOT, Job
from tests.memory.model.oracle import Stage, leads_to
from tests.memory.stored_states import printed_command
from tests.releases import recorded

# These are directories that earlier releases have written.
RECORDED = [
    *(("0.8.0", "ddp", it) for it in ("stopped", "rejected", "incomplete", "damaged")),
    *(("0.9.0", "histories", it) for it in ("kept", "pending", "rolled-back", "undo-pending")),
    *(("0.9.0", "histories", it) for it in ("undone", "resized")),
]
SCRIPTS = ("one stage", "fine-tuning", "folds")
SHORT_OUTAGE_S = 8
LONG_OUTAGE_S = 900
# No action depends on the state for its arguments, so that Hypothesis can replay any sequence.
ANY = st.integers(0, 30)

_parser = functools.cache(cli._parser)


@functools.cache
def _recorded_files(release, kind, name):
    with zipfile.ZipFile(recorded.HERE / release / f"directories/{kind}.zip") as archive:
        paths = [it for it in archive.namelist() if it.startswith(f"{name}/")]
        return {it.removeprefix(name): archive.read(it) for it in paths}


def _action(**arguments):
    """Declare a rule that is counted, and within which the job may be killed."""

    def declare(function):
        @functools.wraps(function)
        def run(self, **values):
            type(self).actions += 1
            try:
                function(self, **values)
            except Killed:
                self._note_kill()

        return rule(**arguments)(run)

    return declare


class DirectoryMachine(RuleBasedStateMachine):
    actions = 0

    def __init__(self):
        super().__init__()
        self.clock = ModelClock()
        self.bucket = fsspec.filesystem("model")
        self.bucket.reset(self.clock)
        self.job = None
        self.jobs = 0
        self.stages = []
        # The running job is in this stage, and has made these kept steps in any.
        self.stage = None
        self.owed = []
        # The training has ended, or the user has chosen an end, so a start may say so.
        self.may_be_finished = False
        self._has_chosen_end = False
        # A kill, a long outage or the user may have removed what a start needs to get past a stage.
        self.is_disturbed = False
        self.has_had_long_outage = False
        # This is the printed undo of the latest command, and the weights that it must lead to.
        self.undo = None

    @initialize(script=st.sampled_from(SCRIPTS), origin=st.sampled_from([None] * 20 + RECORDED))
    def write_script(self, script, origin):
        self.script = "one stage" if origin else script
        stops = {"": 14} if self.script == "one stage" else {"a": 5, "b": 6}
        self.stages = [Stage(self.bucket, name, stop) for name, stop in stops.items()]
        if origin:
            self._unpack(self.stages[0], origin)

    def _unpack(self, stage, origin):
        for path, content in _recorded_files(*origin).items():
            self.bucket.put_at(ROOT + path, content)
        entries = self.bucket.at(ROOT)
        for name in entries:
            if found := names.parse_folder_name(name):
                # In these histories, generation 4 is an experiment that began at step 2.
                is_other = origin[2].startswith(("rolled", "undo")) and found.generation == 4
                weights = tuple(-1 if is_other and it >= 2 else 0 for it in range(found.step))
                stage.saved[names.folder_name(found)] = weights
                stage.unrecorded.add(names.folder_name(found))
                if f"set-aside.{name}" in entries or not name.startswith("step-"):
                    stage.abandoned.add(name)
        stage.line = stage.usable()[-1].weights if stage.usable() else ()
        stage.pending = next(
            (it for it in stage.folders() if f"rollback.{it.name}" in entries), None
        )

    def teardown(self):
        if self.job is not None:
            self.job.vanish()

    @invariant()
    def kept_steps_stay(self):
        for stage in self.stages:
            stage.note_kept()

    # ---- jobs

    @_action(steps=st.integers(1, 5), is_written=st.booleans(), ranks=st.integers(1, 2))
    def train(self, steps, is_written, ranks):
        """Start a job unless one is running, and make steps. The writes keep up with them."""
        self._train(steps, is_written, ranks)
        self.clock.run_threads()

    @_action(with_failure=st.booleans())
    def train_to_the_end(self, with_failure):
        """Finish the training, perhaps after a restart in its last stage."""
        self._train(0)
        while self.job is not None and self.stage is not self.stages[-1]:
            self._make_step()
        if with_failure:
            self._lose_a_rank(1, is_in_save=False)
        while self.job is not None:
            self._make_step()

    @_action(steps=st.integers(1, 7), ranks=st.integers(1, 2))
    def run_a_job(self, steps, ranks):
        self._train(steps, False, ranks)
        self._stop()

    @_action(
        steps=st.integers(1, 5), outage_s=st.sampled_from([SHORT_OUTAGE_S] * 5 + [LONG_OUTAGE_S])
    )
    def train_in_an_outage(self, steps, outage_s):
        self._train(0)
        self.clock.run_threads()
        self._train(steps, outage_s=outage_s)
        self.clock.run_threads()
        self._end_outage()

    @_action(outage_s=st.sampled_from([30, LONG_OUTAGE_S]))
    def stop_in_an_outage(self, outage_s):
        self._train(0)
        self.clock.run_threads()
        if self.job is None or self.stage.stop - self._step() <= 5:
            return
        self._train(5, outage_s=outage_s)
        stage, step, began_at = self.stage, self._step(), self.clock.now()
        self.bucket.created.clear()
        self._stop()
        if outage_s == LONG_OUTAGE_S:
            # Each writer also tries to delete its claim.
            assert self.clock.now() - began_at < RETRY_S + 15, "the writes had no common deadline"
        else:
            first = next(it for it in self.bucket.created if it.endswith(names.RECORD))
            assert f"/step-{step}-" in first, f"{first} came before the newest, {step}"
            assert stage.usable()[-1].step >= step
        self._end_outage()

    @_action(ranks=st.integers(1, 2), is_in_save=st.booleans())
    def lose_a_rank(self, ranks, is_in_save):
        """Restart the workers, perhaps on another number of ranks."""
        self._lose_a_rank(ranks, is_in_save)

    def _lose_a_rank(self, ranks, is_in_save):
        if self.job is None:
            return
        if is_in_save and self._step() + 1 < self.stage.stop:
            self._make_step(is_committed=False)
        self.clock.run_threads()
        finals = [self._finals(it) for it in self.stages]
        self.job.end_attempt()
        self.job.ranks = ranks
        self._restart()
        for stage, before in zip(self.stages, finals, strict=True):
            after = self._finals(stage)
            assert before.isdisjoint(after) or after <= before, "a final step was stored again"

    @_action(requests=st.integers(0, 60), steps=st.integers(1, 3))
    def kill(self, requests, steps):
        """Kill the job at any request: within its start, a write, or a deletion."""
        self.bucket.requests_until_kill = requests
        self._train(steps, is_written=True)
        self.clock.run_threads()
        raise Killed

    @_action(request_s=st.sampled_from([0.0, 0.0, 0.2, 0.5]))
    def change_latency(self, request_s):
        self.bucket.request_s = request_s

    def _train(self, steps, is_written=False, ranks=1, outage_s=0):
        if self.job is None:
            self.jobs += 1
            self.job = Job(self.clock, self.jobs, ranks)
            self.has_had_long_outage = False
            self._begin(self.stages[0])
        for number in range(steps):
            if self.job is None:
                return
            if outage_s and number == 0:
                self.clock.outage_ends_at = self.clock.now() + outage_s
                self.has_had_long_outage |= outage_s == LONG_OUTAGE_S
                self.is_disturbed |= self.has_had_long_outage
            self._make_step(is_written=is_written)

    def _restart(self):
        """Begin a new attempt, and get back to the stage that the job was in."""
        stage = self.stage
        self._begin(self.stages[0])
        while self.job is not None and self.stages.index(self.stage) < self.stages.index(stage):
            self._make_step()
        self.clock.run_threads()

    def _step(self):
        return self.job.progress[self.stage.name].step

    def _make_step(self, **how):
        stage = self.stage
        self.job.make_step(stage.name)
        step = self._step()
        weights = stage.weights_at(step)
        checkpoint = self.job.save(stage.name, is_final=step == stage.stop, **how)
        stage.saved[names.folder_name(checkpoint)] = weights
        if step % KEEP_EVERY == 0 or step == stage.stop:
            self.owed.append((stage, weights))
        if step == stage.stop:
            self._end_stage(stage)

    def _end_stage(self, stage):
        self.last_weights = stage.weights_at(self._step())
        self.job.end_loop(stage.name, self.last_weights)
        if stage is not self.stages[-1]:
            if self.clock.has_outage:
                # The next stage waits for the storage, while the writer retries.
                self.clock.run_threads()
                self._end_outage()
            self._begin(self.stages[-1])
            return
        self.may_be_finished = True
        job = self.job
        lacking = self._exit(has_finished=True)
        for each in self.stages:
            has_final = any(it.is_final and it.step == each.stop for it in each.folders())
            assert has_final or each.name in lacking or self.is_disturbed
            assert each.name not in lacking or job.has_said(each.name, "final checkpoint")
        if lacking:
            assert self.has_had_long_outage, "a short outage has cost a final checkpoint"
            self._end_outage()
            directories = [self._directory(it) for it in self.stages]
            records = [it.read_progress(it.listing()) for it in directories]
            began = job.inventory.stages
            assert not any(
                it.has_job_finished and it.generation >= began[each.name].begin.choice.generation
                for each, it in zip(self.stages, records, strict=True)
            )

    def _begin(self, stage):
        """Begin a stage, and check where it resumes."""
        job = self.job
        self.stage = stage
        bounds = Bounds(stop=stage.stop)
        is_first_load = not job.inventory.stages[stage.name].history.first_generation
        self._end_outage()
        self.clock.run_threads()
        began_at = self.clock.now()
        choice = job.begin(stage.name, bounds)
        waited_s = self.clock.now() - began_at
        limit_s = SILENT_S + 5 + self.bucket.request_s * (40 + 3 * len(stage.folders()))
        assert waited_s < limit_s, "the start has waited too long"
        basis = self.last_weights if stage.name == "b" and self.script == "fine-tuning" else None
        if choice.action is ResumeAction.REFUSE:
            self._follow_refusal(stage, choice.reason, basis)
            return
        if choice.action is ResumeAction.LOAD:
            loaded = self._check_load(stage, choice.folder)
            if is_first_load and stage.pending is None:
                assert basis in stage.bases[loaded.weights[0]] if basis else True, "outdated basis"
            if basis and stage.pending:
                stage.bases[loaded.weights[0]].add(basis)
            if loaded.step >= stage.stop and is_first_load and not choice.is_stage_complete:
                self._follow_refusal(stage, "this training has finished: no step is left", basis)
                return
        elif choice.action is ResumeAction.START:
            assert not stage.usable(), "the start has ignored a checkpoint"
            stage.begin_experiment(())
            stage.bases[stage.experiment] = {basis}
        job.enter_loop(stage.name, bounds, basis)
        if choice.pending_rollback:
            kept = stage.carry_out()
            resumable = {it.id.step for it in self._directory(stage).listing().resumable}
            assert kept <= resumable, f"the undo has not brought back {kept - resumable}"
        if self._step() >= stage.stop:
            self._end_stage(stage)

    def _check_load(self, stage, name):
        (loaded,) = [it for it in stage.folders() if it.name == name]
        usable = stage.usable()
        if stage.pending is not None:
            assert loaded.weights == stage.pending.weights, "the rollback has loaded something else"
        elif usable and usable[-1].weights and leads_to(usable[-1].weights, stage.line):
            assert leads_to(loaded.weights, stage.line), f"{name} is of an abandoned training"
            # A job that has not finished repeats the steps before its final checkpoint.
            step = max((it.step for it in usable if not it.is_final), default=0)
            assert loaded.step >= step, f"{name} was loaded, although step {step} is stored"
        else:
            # Only the user's own copies are left.
            stage.begin_experiment(loaded.weights)
        tip = max([loaded, *usable], key=lambda it: it.step)
        beyond = (it for it in stage.folders() if it.name in stage.abandoned and it.step > tip.step)
        if stage.pending is None and any(leads_to(tip.weights, it.weights) for it in beyond):
            stage.begin_experiment(tip.weights)
        return loaded

    def _follow_refusal(self, stage, why, basis):
        self._exit(has_finished=False)
        if "has finished" in why:
            assert self.may_be_finished or self.is_disturbed, f"{stage.name}: {why}"
            return
        assert basis, why
        if not self.is_disturbed:
            assert stage.bases[stage.usable()[-1].weights[0]] != {basis}, why
        words = "To start this one anew" if self.jobs % 2 else "To continue it"
        self._command(stage, printed_command(why, words))

    def _stop(self):
        if self.job is not None:
            stage = self.stage
            for writer in self.job.writes.writers.values():
                writer.note_leaving()
            step = self._step()
            self._exit(has_finished=False)
            if step and not self.has_had_long_outage:
                assert self.is_disturbed or stage.usable()[-1].step >= step, "the stop was lost"

    def _exit(self, *, has_finished):
        """End the job, and check that each kept or final step is stored, or named as lost."""
        job = self.job
        lacking = job.exit(has_finished=has_finished)
        for stage, weights in self.owed:
            if all(it.weights != weights for it in stage.folders()) and len(weights) % 2 == 0:
                assert self.has_had_long_outage, f"the kept step {len(weights)} is not stored"
                assert job.has_said(stage.name, f"step {len(weights)}, ")
        self.job = None
        self.owed = []
        return lacking

    def _note_kill(self):
        self.bucket.requests_until_kill = math.inf
        if self.job is not None:
            self.job.vanish()
        self.job = None
        self.owed = []
        self.is_disturbed = True
        for stage in self.stages:
            if (
                stage.pending
                and self.bucket.at(f"{stage.path}/rollback.{stage.pending.name}") is None
            ):
                stage.carry_out()
            elif stage.pending and stage is self.stage:
                # The job may have set some of them aside.
                stage.abandon_after(stage.pending)

    def _end_outage(self):
        self.clock.time = max(self.clock.time, self.clock.outage_ends_at)

    def _finals(self, stage):
        return {it.name for it in stage.usable() if it.is_final and it.step == stage.stop}

    def _directory(self, stage):
        return Directory(stage.path, clock=self.clock)

    # ---- the user's commands

    @_action(which=ANY, at=ANY, spelling=st.sampled_from(["{step}", "step-{step}", "{name}"]))
    def roll_back(self, which, at, spelling):
        stage = self.stages[which % len(self.stages)]
        self._stop()
        if not (folders := stage.folders()):
            return
        meant = folders[at % len(folders)]
        name = spelling.format(step=meant.step, name=meant.name)
        matches = [it for it in folders if it.step == meant.step]
        tip = stage.usable()[-1:]
        own = [it for it in matches if tip and leads_to(it.weights, tip[0].weights)]
        # Once its marks are gone, nothing shows which training an unrecorded checkpoint is of.
        is_known = any(it.own_name not in stage.unrecorded or it in stage.usable() for it in own)
        if why := self._refusal(stage, ["rollback", name, "--directory", stage.path]):
            assert name != meant.name, why
            assert not is_known, why
            assert all(it.name in why for it in matches)
            return
        if name == meant.name:
            assert stage.pending == meant
        elif is_known:
            assert stage.pending.weights == own[0].weights, f"{name} is of an abandoned training"
        elif tip and stage.unrecorded.isdisjoint(it.own_name for it in matches):
            assert len({it.weights for it in matches}) == 1, f"{name} is ambiguous"

    @_action(at=ANY)
    def roll_the_running_job_back(self, at):
        if self.job is None or not (folders := self.stage.folders()):
            return
        stage = self.stage
        meant = folders[at % len(folders)]
        self.clock.run_threads()
        before = set(self.bucket.at(stage.path))
        if meant not in stage.folders():
            return
        why = self._refusal(stage, ["rollback", meant.name, "--folder", stage.path])
        assert "a running job uses" in why
        assert set(self.bucket.at(stage.path)) == before, "a refused rollback has left a trace"

        # With a lighthouse, the same request reaches the job.
        directory = self._directory(stage)
        listing = directory.listing()
        rollback.request(directory, listing, select(directory, listing, meant.name))
        stage.pending = meant
        self.may_be_finished |= meant.is_final
        self.undo = None
        self.job.writes.note_rollback()
        self.job.end_attempt()
        self.job.writes.write_held(with_rejected=True)
        self._restart()

    @_action()
    def undo_as_printed(self):
        if self.undo is None:
            return
        stage, words, name, weights = self.undo
        self._stop()
        # A job may have pruned that checkpoint, or the user may have moved it.
        if name in (it.name for it in stage.folders()):
            self._command(stage, words)
            assert stage.pending.weights == weights, "the undo has chosen another training"

    @_action(which=ANY)
    def start_anew(self, which):
        stage = self.stages[which % len(self.stages)]
        self._stop()
        if stage.folders():
            self._command(stage, ["new-history", "--folder", stage.path])

    @_action(which=ANY)
    def extend(self, which):
        self._stop()
        stage = self.stages[which % len(self.stages)]
        # Twice the steps on half the ranks would count as the same training.
        if stage is self.stages[-1] or stage.stop < 9:
            stage.stop += 2

    def _refusal(self, stage, words):
        """Run a command, and return its error or ""."""
        try:
            self._command(stage, words)
        except EverstepError as error:
            return str(error)
        return ""

    def _command(self, stage, words):
        """Run a command, and note what it says that it has done."""
        args = _parser().parse_args(words)
        assert memory_rollback.find_directory(args.folder, None).path == stage.path
        directory = self._directory(stage)
        former = stage.usable()[-1:]
        with contextlib.redirect_stdout(io.StringIO()) as output:
            if words[0] == "rollback":
                memory_rollback.roll_back(args, directory, args.step, None)
            else:
                memory_rollback.start_anew(directory)
        said = output.getvalue()
        if chosen := re.search(r"will resume from step \d+ in \S*/(\S+)", said):
            (stage.pending,) = [it for it in stage.folders() if it.name == chosen[1]]
        else:
            stage.pending = None
            stage.abandoned |= {it.name for it in stage.folders()}
        self.may_be_finished = any(it.pending and it.pending.is_final for it in self.stages) or (
            self.may_be_finished and self.script != "one stage" and self._has_chosen_end
        )
        self._has_chosen_end |= self.may_be_finished
        self.undo = None
        if former and former[0] != stage.pending and "to undo this" in said:
            undo = printed_command(said, "to undo this")
            self.undo = (stage, undo, former[0].name, former[0].weights)
        else:
            assert not former or former[0].weights == stage.pending.weights, said

    # ---- the user's own changes

    @_action(which=ANY, at=ANY, change=st.sampled_from(["copy", "rename", "delete"]))
    def change_a_folder(self, which, at, change):
        stage = self.stages[which % len(self.stages)]
        self._stop()
        if not (folders := stage.folders()):
            return
        folder = folders[at % len(folders)]
        path = f"{stage.path}/{folder.name}"
        if change != "delete":
            self.jobs += 1
            self.bucket.put_at(f"{stage.path}/mine-{self.jobs}", copy.copy(self.bucket.at(path)))
        if change != "copy":
            self.bucket.remove_at(path)
            stage.permanent.discard(folder.weights)
            self.is_disturbed = True
            if folder == stage.pending:
                self._choose_again(stage, at)

    def _choose_again(self, stage, at):
        """Check that no job ignores a rollback whose folder is gone, and follow the error."""
        stage.pending = None
        self.undo = None
        if stage.usable():
            self.jobs += 1
            job = Job(self.clock, self.jobs, 1)
            self._end_outage()
            choice = job.begin(stage.name, Bounds(stop=stage.stop + 1))
            job.exit(has_finished=False)
            assert "is missing or damaged" in choice.reason, "the rollback was ignored"
        if folders := stage.folders():
            # A job may have been killed within the lost rollback, so no training is sure to be current.
            stage.pending = folders[at % len(folders)]
            self._command(stage, ["rollback", stage.pending.name, "--folder", stage.path])
