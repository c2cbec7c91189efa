"""Works out what a job has trained, from the digests of its workers' weights.

Workers that step to the same weights have made one *commit*. Its *parent* is the commit that made
the weights which they began with. So the commits form a tree:

    1 - 2 - 3 - 4           all workers died after step 4, so steps 3 and 4 are lost
         \\
          3 - 4 - 5 - 6     the main line, which leads to the last weights
               \\
                5           it has diverged: its workers had other weights than the rest

The tree rests on the digests, so this works for any script and any launcher. The script's own step
numbers are used only where the digests cannot tell a commit's parent.
"""

import bisect
import collections
import dataclasses
from collections.abc import Iterator

from .records import Batch, Records, Step


@dataclasses.dataclass(eq=False)
class Commit:
    """One step of the job, which several workers make together."""

    # The record that each of these workers has written of the step, in the order of time.
    steps: list[Step]
    parent: Commit | None = None
    children: list[Commit] = dataclasses.field(default_factory=list)
    # The commit's depth in the tree. In contrast, `Step.number` is the script's own count.
    number: int = 1
    # How many batches the weights have learned from: one for each contributor to this commit and
    # to each of its ancestors.
    total_batches: int = 0
    # True if every worker of this commit has just started, or has just gone back to older weights,
    # as by loading a checkpoint. False if any of them has trained on from its own previous step.
    is_resumed: bool = False
    # True if the workers have resumed from weights that no commit has made, such as damaged ones.
    has_unknown_origin: bool = False

    @property
    def at(self) -> float:
        return self.steps[0].at

    @property
    def weights(self) -> str:
        """The digest of the weights after this commit."""
        return self.steps[0].after

    @property
    def contributors(self) -> int:
        """How many workers gave gradients, including any that died before recording the step."""
        # Each record says how many contributors its worker knew of.
        return max(len(self.steps), *(step.contributors for step in self.steps))

    @property
    def skipped(self) -> list[int]:
        """The samples that the job has named as skipped between the parent and this commit."""
        # A batch that spans two epochs may have a sample twice, so a set would not do.
        known: collections.Counter[int] = collections.Counter()
        for step in self.steps:
            known |= collections.Counter(step.skipped)
        return list(known.elements())

    @property
    def has_set_aside(self) -> bool:
        """Whether some samples were waiting for a group to rejoin."""
        return any(step.has_set_aside for step in self.steps)

    def ancestry(self) -> Iterator[Commit]:
        """Yield this commit, its parent, and so on back to the first."""
        commit: Commit | None = self
        while commit is not None:
            yield commit
            commit = commit.parent


@dataclasses.dataclass
class History:
    """The commits of one run, divided into those that the job continued with and the rest."""

    # The *heads* are the commits that the job continued with, in the order of time. They include
    # commits that were lost later. In the picture above, the heads are 1, 2, 3, 4, 3, 4, 5, 6.
    heads: list[Commit]
    # All other commits. Their workers had other weights than the rest of the job.
    diverged: list[Commit]

    @property
    def main_line(self) -> list[Commit]:
        """The commits that lead to the last weights, oldest first."""
        return list(self.heads[-1].ancestry())[::-1] if self.heads else []


def history_of(steps: list[Step]) -> History:
    """Return the history of these steps. If the model is sharded, all must be of the same shard."""
    commits, previous = _group_into_commits(steps)
    _link_parents(commits, previous)
    history = History(heads=[], diverged=[])
    for commit in commits:
        head = history.heads[-1] if history.heads else None
        if _is_new_head(head, commit):
            history.heads.append(commit)
        else:
            history.diverged.append(commit)
    return history


def _group_into_commits(steps: list[Step]) -> tuple[list[Commit], dict[int, Step]]:
    """Group the steps into commits. Also map `id(step)` to the previous step of its process."""
    commits: list[Commit] = []
    newest_by_weights: dict[str, Commit] = {}
    newest_of_process: dict[tuple[str, int], Step] = {}
    previous: dict[int, Step] = {}
    for step in steps:
        process = step.node, step.pid
        if process in newest_of_process:
            previous[id(step)] = newest_of_process[process]
        newest_of_process[process] = step
        # A worker that is still catching up has no part in the commit.
        if not step.counts:
            continue
        # `step.before` and `step.after` are the digests of the weights before and after the step.
        commit = newest_by_weights.get(step.after)
        is_first_of_process = id(step) not in previous
        # Normally the step joins `commit`, which has made the same weights. The exception is a
        # *repetition*, which needs a commit of its own. Suppose that the job falls back from step 4
        # to step 2. It then makes step 3 again, and may get exactly the same weights as before.
        # A step is taken for a repetition in each of these two cases:
        # - This is the first step of a new process, and the job has already gone past `commit`.
        # - `commit` already has a step from the same node and local rank.
        is_repetition = commit is not None and (
            (is_first_of_process and commit is not commits[-1]) or _has_same_worker(commit, step)
        )
        if commit is None or is_repetition:
            commit = newest_by_weights[step.after] = Commit(steps=[])
            commits.append(commit)
        commit.steps.append(step)
    return commits, previous


def _has_same_worker(commit: Commit, step: Step) -> bool:
    return any((it.node, it.local_rank) == (step.node, step.local_rank) for it in commit.steps)


def _link_parents(commits: list[Commit], previous: dict[int, Step]) -> None:
    """Find each commit's parent, and fill in the fields that depend on it."""
    commit_by_weights: dict[str, Commit] = {}
    # Some scripts change the weights between two steps, for example to clip them. This becomes True
    # once a commit has shown that this script does so.
    edits_weights = False
    for index, commit in enumerate(commits):
        starting_weights = commit.steps[0].before
        script_number = commit.steps[0].number
        # The previous step of each worker in this commit. A new worker has none.
        previous_steps = [previous[id(step)] for step in commit.steps if id(step) in previous]
        # The commits of those steps. A step in which its worker was catching up is in no commit.
        previous_commits = [commit_by_weights[step.after] for step in previous_steps if step.counts]
        has_anyone_trained_on = any(step.after == starting_weights for step in previous_steps)
        commit.is_resumed = not has_anyone_trained_on
        if starting_weights in commit_by_weights:
            commit.parent = commit_by_weights[starting_weights]
        elif previous_commits:
            # No commit has made the starting weights, but some workers were training already. So
            # something has changed the weights since those workers' previous commit. That commit is
            # taken as the parent, and the workers count as having trained on from it.
            commit.parent = previous_commits[0]
            commit.is_resumed = False
            # If all contributors were training already, assume that the script made the change.
            edits_weights |= len(previous_commits) == commit.contributors
        elif index > 0 and script_number is not None:
            # The workers are new, and start from weights that no commit has made. Perhaps they have
            # loaded a damaged checkpoint. Only the script's own step numbers can place this commit.
            # If the script calls it step 41, go back through the preceding commit's ancestry, and
            # take the first commit that the script calls step 40 or lower.
            older = commits[index - 1].ancestry()
            lower_numbered = (it for it in older if (it.steps[0].number or 0) < script_number)
            commit.parent = next(lower_numbered, None)
            # Starting from unknown weights is a fault, with two exceptions:
            # - No parent was found. The job has then begun again at its first step.
            # - The script is known to edit its weights, and so may have made these.
            commit.has_unknown_origin = commit.parent is not None and not edits_weights

        commit.total_batches = commit.contributors
        if commit.parent is not None:
            commit.parent.children.append(commit)
            commit.number = commit.parent.number + 1
            commit.total_batches += commit.parent.total_batches
        commit_by_weights[commit.weights] = commit


def _is_new_head(head: Commit | None, commit: Commit) -> bool:
    """Return whether the job continues with this commit. Otherwise the commit has diverged."""
    if head is None:
        return True
    # These are the commits that workers have made by simply training on from the head.
    continuations = [child for child in head.children if not child.is_resumed]
    # Usually there is one continuation. If there are several, the workers have diverged, and the
    # job follows the continuation that has the most workers.
    if continuations:
        return commit is max(continuations, key=lambda child: len(child.steps))
    # Nobody has trained on from the head. So the job continues with the next commit that resumes.
    return commit.is_resumed


def batches_of(line: list[Commit], records: Records) -> list[list[list[int]]]:
    """Return for each of these commits its batches, each of which is a list of sample indices.

    A worker records its samples twice: in a Batch before it trains on them, and in a Step
    afterwards. Normally the Steps are used. But a worker may die after its gradients have reached
    the others, and before it writes its Step. Its samples count, so they are taken from its Batch.
    """
    # A Batch's `weights` is the digest after its worker's previous step, or "" in a new worker.
    drawn_by_weights: dict[str, list[Batch]] = {}
    for batch in records.batches:
        drawn_by_weights.setdefault(batch.weights, []).append(batch)
    found = []
    for commit in line:
        batches = [step.samples for step in commit.steps if step.samples]
        unrecorded = commit.contributors - len(commit.steps)
        if unrecorded:
            # Look for the Batches of the dead workers. They were written before the commit, and
            # normally carry the commit's starting weights. In a resumed commit, however, we assume
            # that the dead workers had just started, so that their Batches carry "".
            weights = "" if commit.is_resumed else commit.steps[0].before
            candidates = drawn_by_weights.get(weights, [])
            count_before_commit = bisect.bisect([batch.at for batch in candidates], commit.at)
            batches += _newest_of_others(commit, candidates[:count_before_commit], unrecorded)
        found.append(batches)
    return found


def _newest_of_others(commit: Commit, candidates: list[Batch], count: int) -> list[list[int]]:
    """Return the samples of the newest candidates from processes that have no step in `commit`.

    At most one batch is taken from each process, and at most `count` batches in all.
    """
    known = {(step.node, step.pid) for step in commit.steps}
    others = []
    for batch in reversed(candidates):
        if (batch.node, batch.pid) not in known:
            known.add((batch.node, batch.pid))
            others.append(batch.samples)
    return others[:count]
