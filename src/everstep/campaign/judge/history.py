"""Works out what a job has trained, from the digests of its workers' weights.

Workers that step to the same weights have made one *commit*. Its *parent* is the commit that made
the weights which they began with. So the commits form a tree:

    1 - 2 - 3 - 4           all workers died after step 4, so steps 3 and 4 are lost
         \\
          3 - 4 - 5 - 6     the main line, which leads to the last weights
               \\
                5           it has diverged: its workers had other weights than the rest

No step's number is taken on trust, so this works for any script and any launcher.
"""

import bisect
import dataclasses
from collections.abc import Iterator

from .records import Batch, Records, Step


@dataclasses.dataclass(eq=False)
class Commit:
    """One step of the job, with the record of each worker that has made it."""

    steps: list[Step]
    parent: "Commit | None" = None
    children: list["Commit"] = dataclasses.field(default_factory=list)
    # The commit's depth in the tree. In contrast, `Step.number` is the script's own count.
    number: int = 1
    # The batches of all workers that the weights have learned from, including this step's.
    total_batches: int = 0
    # All its workers have just started, or have gone back to older weights.
    is_resumed: bool = False
    # It has resumed from weights that no commit has made.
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
        return max(len(self.steps), *(step.contributors for step in self.steps))

    def ancestry(self) -> Iterator["Commit"]:
        """Yield this commit, its parent, and so on back to the first."""
        commit: Commit | None = self
        while commit is not None:
            yield commit
            commit = commit.parent


@dataclasses.dataclass
class History:
    # Each commit that was the job's newest at its time. This includes those that were lost later.
    heads: list[Commit]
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
    last_of_process: dict[tuple[str, int], Step] = {}
    previous: dict[int, Step] = {}
    for step in steps:
        process = step.node, step.pid
        if process in last_of_process:
            previous[id(step)] = last_of_process[process]
        last_of_process[process] = step
        # A step does not count while its worker only follows the others, to catch up with them.
        if not step.counts:
            continue
        commit = newest_by_weights.get(step.after)
        is_first_of_process = id(step) not in previous
        # A job that has gone back may come to the very same weights again. That is a new commit.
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
    """Find each commit's parent."""
    commit_by_weights: dict[str, Commit] = {}
    # Some scripts change the weights between two steps, for example to clip them.
    edits_weights = False
    for index, commit in enumerate(commits):
        first = commit.steps[0]
        # What this commit's workers did last.
        previous_steps = [previous[id(step)] for step in commit.steps if id(step) in previous]
        previous_commits = [commit_by_weights[step.after] for step in previous_steps if step.counts]
        # This is also true if there is no previous step, because all workers have just started.
        commit.is_resumed = all(step.after != first.before for step in previous_steps)
        if first.before in commit_by_weights:
            commit.parent = commit_by_weights[first.before]
        elif previous_commits:
            # No commit has made the starting weights, so they were changed between two steps. If
            # that holds for all contributors, assume that the script itself changes them.
            commit.parent = previous_commits[0]
            commit.is_resumed = False
            edits_weights |= len(previous_commits) == commit.contributors
        elif index > 0 and first.number is not None:
            # The starting weights are unknown, and no worker has a previous commit. Fall back on
            # the script's step numbers, and take the newest commit with a lower one.
            older = commits[index - 1].ancestry()
            lower_numbered = (it for it in older if (it.steps[0].number or 0) < first.number)
            commit.parent = next(lower_numbered, None)
            commit.has_unknown_origin = commit.parent is not None and not edits_weights

        commit.total_batches = commit.contributors
        if commit.parent is not None:
            commit.parent.children.append(commit)
            commit.number = commit.parent.number + 1
            commit.total_batches += commit.parent.total_batches
        commit_by_weights[commit.weights] = commit


def _is_new_head(head: Commit | None, commit: Commit) -> bool:
    """Return whether the job goes on with this commit. Otherwise the commit has diverged."""
    if head is None:
        return True
    continuations = [child for child in head.children if not child.is_resumed]
    # If the workers have diverged, the job goes on with the commit that most of them have made.
    if continuations:
        return commit is max(continuations, key=lambda child: len(child.steps))
    return commit.is_resumed


def batches_of(line: list[Commit], records: Records) -> list[list[list[int]]]:
    """Return the batches that each of these commits has trained on.

    A worker may die after its gradients have reached the others. Its batch then counts, although it
    has written down no step. The last batch that it drew for these weights is taken as its batch.
    """
    drawn_by_weights: dict[str, list[Batch]] = {}
    for batch in records.batches:
        drawn_by_weights.setdefault(batch.weights, []).append(batch)
    found = []
    for commit in line:
        batches = [step.samples for step in commit.steps if step.samples]
        unrecorded = commit.contributors - len(commit.steps)
        if unrecorded:
            # A worker that has just started has no digest of its weights yet.
            weights = "" if commit.is_resumed else commit.steps[0].before
            candidates = drawn_by_weights.get(weights, [])
            count_before_commit = bisect.bisect([batch.at for batch in candidates], commit.at)
            batches += _last_of_others(commit, candidates[:count_before_commit], unrecorded)
        found.append(batches)
    return found


def _last_of_others(commit: Commit, candidates: list[Batch], count: int) -> list[list[int]]:
    """Return the last batch of up to `count` processes that have no step in this commit."""
    known = {(step.node, step.pid) for step in commit.steps}
    others = []
    for batch in reversed(candidates):
        if (batch.node, batch.pid) not in known:
            known.add((batch.node, batch.pid))
            others.append(batch.samples)
    return others[:count]
