"""Recognizes the loaders and datasets of other libraries, without importing those.

They need special handling to continue in mid-epoch after a resume from an in-memory checkpoint.
"""

import sys
from typing import Any

from everstep.torch_private.loaders import LoaderIterator, progress_of

_COLLATORS = "transformers.data.data_collator"
_DEEPSPEED_LOADERS = "deepspeed.runtime.dataloader"
_TORCHDATA_SAMPLERS = "torchdata.stateful_dataloader.sampler"


def is_prepared(loader: object) -> bool:
    """Return whether this loader is from accelerate's `prepare()` or `skip_first_batches()`."""
    is_shard = _is_a(loader, "accelerate.data_loader", "DataLoaderShard")
    return (is_shard or is_dispatcher(loader)) and hasattr(loader, "base_dataloader")


def is_dispatcher(loader: object) -> bool:
    """Return whether this is accelerate's loader in which rank 0 reads for all ranks."""
    return _is_a(loader, "accelerate.data_loader", "DataLoaderDispatcher")


def is_sampler_shard(sampler: object) -> bool:
    """Return whether this is accelerate's batch sampler that gives each rank its batches."""
    return _is_exactly(sampler, "accelerate.data_loader", "BatchSamplerShard")


def is_skipping_sampler(sampler: object) -> bool:
    return _is_exactly(sampler, "accelerate.data_loader", "SkipBatchSampler")


def is_seedable_sampler(sampler: object) -> bool:
    return _is_exactly(sampler, "accelerate.data_loader", "SeedableRandomSampler")


def is_torchdata_batch_sampler(sampler: object) -> bool:
    return _is_exactly(sampler, _TORCHDATA_SAMPLERS, "BatchSampler")


def is_torchdata_distributed_sampler(sampler: object) -> bool:
    return _is_exactly(sampler, _TORCHDATA_SAMPLERS, "StatefulDistributedSampler")


def is_mosaic_dataset(dataset: object) -> bool:
    return _is_a(dataset, "streaming.base.dataset", "StreamingDataset")


def is_mosaic_loader(loader: Any) -> bool:
    is_loader = _is_a(loader, "streaming.base.dataloader", "StreamingDataLoader")
    return is_loader and is_mosaic_dataset(loader.dataset)


def create_collators_generator(loader: object) -> None:
    """Let a seeded collator of transformers create its generator now, so that it can be found."""
    collator: Any = getattr(loader, "collate_fn", None)
    # The Trainer may have wrapped it.
    collator = getattr(collator, "data_collator", collator)
    is_masking = _is_a(collator, _COLLATORS, "DataCollatorForLanguageModeling")
    is_needed = is_masking and getattr(collator, "seed", None) and collator.generator is None
    if is_needed and not getattr(loader, "num_workers", 0):
        collator.create_rng()


def is_progress_bar(loader: object) -> bool:
    return _is_a(loader, "tqdm.std", "tqdm")


def take_repeated_loader(batches: Any) -> Any:
    """Return the DataLoader within DeepSpeed's RepeatingLoader if that is unread, or else None.

    The RepeatingLoader cannot be read afterwards, since its workers are let go.
    """
    if not _is_exactly(batches, _DEEPSPEED_LOADERS, "RepeatingLoader"):
        return None
    loader = batches.loader
    if _is_exactly(loader, _DEEPSPEED_LOADERS, "DeepSpeedDataLoader"):
        # It reads its DataLoader through the generator `data`.
        if loader.curriculum_learning_enabled or loader.data.gi_suspended:
            return None
        loader.data = None
        loader = loader.dataloader
    elif (
        not isinstance(batches.data_iter, LoaderIterator) or progress_of(batches.data_iter).batches
    ):
        return None
    batches.data_iter = None
    return loader


def _is_exactly(value: object, module: str, name: str) -> bool:
    return type(value) is getattr(sys.modules.get(module), name, None)


def _is_a(value: object, module: str, name: str) -> bool:
    # `isinstance` would ask the object for its class, and accelerate's loaders name another.
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))
