"""Reads and verifies one checkpoint, and finds out whether it is complete and which job wrote it.

files.py describes the files. The Proof has the digests (checksums) that everything is verified
against. A checkpoint of an earlier release has no Proof. An Intent announces a save, and is deleted
when that save is complete.

Three kinds of errors are kept strictly apart:

- StorageFailed: the storage did not answer. It is a subclass of ConfigError, so catch it first.
- ConfigError: this version of Everstep, or this script, cannot use the checkpoint.
- Damaged: the files are not what was written.
"""

import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from torch.distributed.checkpoint.metadata import BytesStorageMetadata, Metadata, MetadataIndex

from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints import dcp_format, files, tree
from everstep.replica_groups.checkpoints.files import METADATA, Damaged, Intent, Proof, Rollback
from everstep.state.manifest import Manifest, with_only
from everstep.storage.file_system import SaveAbandoned, Storage, StorageFailed

# Parts that lie side by side are read in one request, up to this size.
_REQUEST_BYTES = 32 << 20
# Bytes may also be corrupted in transit. So damage counts only after this many bad reads in a row.
_READ_TRIES = 3


class _Index(NamedTuple):
    # The parsed `.metadata`. Its `storage_data` says where each part is.
    metadata: Metadata
    proof: Proof | None


class Standing(NamedTuple):
    """What decides whether a job resumes from a checkpoint, and keeps it."""

    # The names of the weights with a NaN or plus infinity, or None if that is not known.
    nonfinite: tuple[str, ...] | None = None
    # Its weights may be wrong, since the replicas were later found to differ. A rollback also marks
    # the later saves that are still under way.
    is_marked_bad: bool = False
    # The directory had no earlier checkpoint at this save.
    is_first: bool = False
    # It is exempt from pruning, as when its step is a multiple of `keep_every`.
    is_kept: bool = False
    # An operator has rolled back to it. So it does not count as marked, and no older one is
    # preferred.
    is_chosen: bool = False


def best_of(standings: Iterable[tuple[int, Standing]]) -> int | None:
    """Return the step to resume from, among steps that come newest first. None if all are marked.

    That is the newest finite one. A model may have weights that never were finite, so in general
    it is the newest of those with the fewest such weights. No more steps are read than needed.
    """
    counts: dict[int, int] = {}
    for step, standing in standings:
        if standing.is_marked_bad:
            continue
        if not standing.nonfinite:
            return step
        counts[step] = len(standing.nonfinite)
        if standing.is_chosen:
            break
    return min(counts, key=counts.__getitem__, default=None)


class Checkpoint:
    """One `step-N` folder. `sizes` has its files' names and sizes, from when it was listed."""

    def __init__(self, storage: Storage, folder: str, sizes: Mapping[str, int]) -> None:
        self._storage = storage
        self.folder = folder
        self.size_by_file = sizes
        self.url = storage.url_of(folder)

    @classmethod
    def at(cls, storage: Storage, subfolder: str, step: int) -> Checkpoint:
        folder = files.step_folder(subfolder, step)
        return cls(storage, folder, storage.list(folder))

    @property
    def is_complete(self) -> bool:
        return METADATA in self.size_by_file

    @property
    def was_completed(self) -> bool:
        """Whether the checkpoint was ever completed, even if it has lost its `.metadata` since."""
        # A save writes its Proof before `.metadata`, and deletes its Intent after `.metadata`. So a
        # Proof with an Intent may be an unfinished save, but a Proof without one is not.
        has_proof = bool(files.proofs_among(self.size_by_file))
        return self.is_complete or (has_proof and not files.intents_among(self.size_by_file))

    @property
    def is_noted_as_damaged(self) -> bool:
        return files.DAMAGE_NOTE in self.size_by_file

    def note_damage(self, damage: str) -> None:
        """Write DAMAGE_NOTE, which informs users and keeps later jobs from deleting the files."""
        text = f"Everstep found this checkpoint damaged: {damage}\nIt will not delete it.\n"
        with contextlib.suppress(StorageFailed):
            self._storage.put(f"{self.folder}/{files.DAMAGE_NOTE}", text.encode())

    def forget_damage(self) -> None:
        """Delete DAMAGE_NOTE after a successful read, since somebody has repaired the files."""
        # Suppose that a job found this checkpoint damaged, resumed from an older one, and saved
        # this step again. The folder then has two Proofs, and two sets of data files. The read has
        # covered only the new set, so the note must stay, to protect the damaged set.
        was_saved_again = len(files.proofs_among(self.size_by_file)) > 1
        if self.is_noted_as_damaged and not was_saved_again:
            with contextlib.suppress(StorageFailed):
                self._storage.delete(f"{self.folder}/{files.DAMAGE_NOTE}")

    def jobs(self) -> set[str]:
        """Return the jobs that have written here, as their Proofs and Intents name them.

        A complete checkpoint without such files gets the job name EARLIER_RELEASE.
        """
        jobs = {proof.job for proof in self._proofs()} | {intent.job for intent in self.intents}
        if self.is_complete and not jobs:
            # Either an earlier release or another tool wrote these files. Only Everstep writes a
            # manifest, so reading it raises ConfigError in the second case.
            _retrying(lambda: self._manifest(rank=0))
            jobs.add(files.EARLIER_RELEASE)
        return jobs

    @functools.cached_property
    def intents(self) -> list[Intent]:
        """The Intents in this folder. Saves that failed or were killed may have left some."""
        names = files.intents_among(self.size_by_file)
        return [files.decode(self._read(name), Intent, f"{self.url}/{name}") for name in names]

    @property
    def proof(self) -> Proof | None:
        """The Proof that matches `.metadata`, or None for a checkpoint of an earlier release."""
        return self._index.proof

    @property
    def unverified_proof(self) -> Proof | None:
        """The same as `proof`, except that a single Proof is not compared with `.metadata`."""
        proofs = _retrying(self._proofs)
        # The index of a large model takes seconds to parse, and is needed only to choose a Proof.
        return self.proof if len(proofs) > 1 else next(iter(proofs), None)

    @property
    def index_digest(self) -> str:
        """The digest of `.metadata`, which tells this save from any other of the same step."""
        return self.proof.metadata if self.proof else files.digest_of(self._read(METADATA))

    @functools.cached_property
    def rollback(self) -> Rollback | None:
        """The record of an `everstep rollback` to this checkpoint, or None."""
        if files.ROLLBACK not in self.size_by_file:
            return None
        url = f"{self.url}/{files.ROLLBACK}"
        rollback = _retrying(lambda: files.decode(self._read(files.ROLLBACK), Rollback, url))
        return rollback if rollback.metadata == self.index_digest else None

    @functools.cached_property
    def standing(self) -> Standing:
        """The Standing, read without opening the data files. Raises Damaged."""
        proof = self.unverified_proof
        if self.rollback is not None:
            return Standing(proof.nonfinite if proof else None, is_kept=True, is_chosen=True)
        if proof is None:
            return Standing()
        is_marked_bad = files.bad_mark_name(proof.history) in self.size_by_file
        return Standing(proof.nonfinite, is_marked_bad, proof.is_first, proof.is_kept)

    def load(
        self, rank: int, script_state: Mapping[str, object], only: Iterable[str] | None = None
    ) -> dict[str, object]:
        """Read this rank's state, or `only` some parts. Raises ConfigError unless that fits."""
        manifest = self.manifest(rank) if only is None else with_only(self.manifest(rank), only)
        tree.check_same_script(manifest, script_state, self.url)
        state, tensors = tree.empty_state(manifest, script_state)
        metadata = self._index.metadata
        with self._parsing(METADATA):
            loader = dcp_format.TensorLoader(tensors, metadata)
        wanted = set(loader.needed_parts)
        if rank == 0 and self.proof is not None and only is None:
            # Values other than tensors are stored twice: in the manifest, from which Everstep takes
            # them, and as parts of their own, for tools such as torch's `load`. Those tools verify
            # nothing, so read these parts too, only to verify their digests.
            wanted |= {
                MetadataIndex(name)
                for name, value in metadata.state_dict_metadata.items()
                if isinstance(value, BytesStorageMetadata)
            }
        for index, data in self._parts(wanted):
            if index in loader.needed_parts:
                with self._parsing(index.fqn):
                    loader.fill(index, data)
        return state

    @property
    def value_names(self) -> Collection[str]:
        return self._index.metadata.state_dict_metadata.keys()

    def check_sizes(self) -> None:
        """Raise Damaged if the index is corrupt, or a data file is missing or truncated."""
        for place in self._index.metadata.storage_data.values():
            if self.size_by_file.get(place.relative_path, 0) < place.offset + place.length:
                raise Damaged(f"{place.relative_path} is missing or truncated")

    def check(self, on_read: Callable[[int], None]) -> None:
        """Read the whole checkpoint, and raise Damaged if any part is missing or corrupt.

        `on_read` gets the size of each part.
        """
        for _, data in self._parts(self._index.metadata.storage_data):
            on_read(len(data))

    # ---- for a reader in a single process (export.py)

    def listed_again(self) -> Checkpoint:
        return Checkpoint(self._storage, self.folder, self._storage.list(self.folder))

    @property
    def ranks(self) -> int:
        """The number of ranks in the group that has saved it."""
        return next(it for it in itertools.count(1) if tree.tree_name(it) not in self.value_names)

    def manifest(self, rank: int) -> Manifest:
        return _retrying(lambda: self._manifest(rank))

    def shape_of(self, name: str) -> tuple[int, ...]:
        """Return the shape of a whole tensor, even if it is sharded."""
        with self._parsing(METADATA):
            tensor: Any = self._index.metadata.state_dict_metadata[name]
            return tuple(tensor.size)

    def fill(self, tensors: dict[str, Any], on_read: Callable[[int], None]) -> None:
        """Read the tensors of these names into the given ones, and nothing else."""
        with self._parsing(METADATA):
            loader = dcp_format.TensorLoader(tensors, self._index.metadata)
        for index, data in self._parts(loader.needed_parts):
            with self._parsing(index.fqn):
                loader.fill(index, data)
            on_read(len(data))

    # ---- the index

    @functools.cached_property
    def _index(self) -> _Index:
        return _retrying(self._read_index)

    def _read_index(self) -> _Index:
        proofs = self._proofs()
        data = self._read(METADATA)
        digest = files.digest_of(data)
        proof = next((proof for proof in proofs if proof.metadata == digest), None)
        if proof is not None:
            with self._parsing(METADATA, is_verified=True):
                return _Index(dcp_format.parse_metadata(data), proof)
        # A Proof that does not match means damage, unless an earlier release has overwritten the
        # checkpoint and left the old Proof behind.
        if proofs and not dcp_format.is_of_earlier_release(data):
            raise Damaged(f"{METADATA} does not have the checksum that it was saved with")
        with self._parsing(METADATA, is_verified=False):
            return _Index(dcp_format.parse_metadata(data), proof=None)

    def _proofs(self) -> list[Proof]:
        names = files.proofs_among(self.size_by_file)
        return [files.decode(self._read(name), Proof, f"{self.url}/{name}") for name in names]

    def _manifest(self, rank: int) -> Manifest:
        """Read the description of this rank's state: its structure, without the tensors' bytes."""
        places = self._index.metadata.storage_data
        index = MetadataIndex(tree.tree_name(rank))
        if index not in places:
            # The checkpoint has no manifest for this rank, for example because a group of fewer
            # ranks has saved it. So use that of rank 0.
            index = MetadataIndex(tree.tree_name(0))
        if index not in places:
            raise ConfigError(
                f"{self.url} was not saved by a Checkpointer of this or an earlier release: it has "
                f"no {index.fqn}. Use another directory for checkpoints"
            )
        ((_, data),) = self._parts([index])
        with self._parsing(index.fqn):
            return tree.decode(dcp_format.parse_part(data), self.url)

    # ---- the data

    def _parts(self, wanted: Collection[MetadataIndex]) -> Iterator[tuple[MetadataIndex, bytes]]:
        """Yield the bytes of these parts, checked, in the order in which they are stored."""
        places = self._index.metadata.storage_data
        with self._parsing(METADATA):
            in_order = sorted(wanted, key=lambda it: (places[it].relative_path, places[it].offset))
        request: list[MetadataIndex] = []
        for index in in_order:
            if request and not _can_extend_read(
                places[request[0]], places[request[-1]], places[index]
            ):
                yield from _retrying(functools.partial(self._fetch, request))
                request = []
            request.append(index)
        if request:
            yield from _retrying(functools.partial(self._fetch, request))

    def _fetch(self, request: list[MetadataIndex]) -> list[tuple[MetadataIndex, bytes]]:
        """Read adjacent parts of one file at once, and verify them if there is a Proof."""
        places = [self._index.metadata.storage_data[index] for index in request]
        name = places[0].relative_path
        start = places[0].offset
        end = places[-1].offset + places[-1].length
        # The listing may be out of date, so renew it before calling the file too short.
        if self.size_by_file.get(name, 0) < end:
            self.size_by_file = self._storage.list(self.folder)
        if name in self.size_by_file and self.size_by_file[name] < end:
            raise Damaged(
                f"{name} is truncated: it has {self.size_by_file[name]} bytes, not {end} or more"
            )
        data = self._read(name, start, end)
        parts = []
        for index, place in zip(request, places, strict=True):
            part = data[place.offset - start : place.offset - start + place.length]
            has_proof = self.proof is not None
            if has_proof and files.digest_of(part) != self._digests.get((name, place.offset)):
                raise Damaged(f"{index.fqn} in {name} does not have the checksum it was saved with")
            parts.append((index, part))
        return parts

    @functools.cached_property
    def _digests(self) -> dict[tuple[str, int], str]:
        assert self.proof is not None
        listed = self.proof.files.items()
        return {(name, part.offset): part.digest for name, parts in listed for part in parts}

    def _read(self, name: str, start: int | None = None, end: int | None = None) -> bytes:
        data = self._storage.read(f"{self.folder}/{name}", start, end)
        if data is None:
            raise Damaged(f"{name} is missing")
        return data

    @contextlib.contextmanager
    def _parsing(self, what: str, is_verified: bool | None = None) -> Iterator[None]:
        """Turn an error from parsing into Damaged, or into ConfigError if the digest was verified.

        If the digest was correct, the bytes are what was written. The fault then lies in this
        process, which may have too little memory or an older torch. `what` names the parsed thing
        in the message. By default `is_verified` is True if the checkpoint has a Proof.
        """
        if is_verified is None:
            is_verified = self.proof is not None
        try:
            yield
        except ConfigError, SaveAbandoned, MemoryError:
            raise
        except Exception as error:
            # A pickle can raise anything.
            detail = f"{type(error).__name__}: {str(error)[:300]}"
            if is_verified:
                raise ConfigError(
                    f"{self.url} is intact, but this process cannot read its {what} ({detail}). "
                    "Was it saved with a newer version of torch?"
                ) from error
            raise Damaged(f"{what} cannot be decoded ({detail})") from error


def _can_extend_read(first: Any, last: Any, place: Any) -> bool:
    """Return whether the part at `place` can be appended to the read from `first` to `last`."""
    is_next = (place.relative_path, place.offset) == (last.relative_path, last.offset + last.length)
    return is_next and place.offset + place.length - first.offset <= _REQUEST_BYTES


def _retrying[ResultT](read: Callable[[], ResultT]) -> ResultT:
    for _ in range(_READ_TRIES - 1):
        with contextlib.suppress(Damaged):
            return read()
    return read()
