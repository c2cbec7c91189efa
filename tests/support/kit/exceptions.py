"""Captures the exception that a call raises, in this process or in a DataLoader's worker."""

import traceback

import pytest
from torch.utils.data import DataLoader, Dataset


def raised_by(call):
    with pytest.raises(Exception) as caught:
        call()
    return caught.value


class Calling(Dataset):
    def __init__(self, call):
        self._call = call

    def __len__(self):
        return 1

    def __getitem__(self, index):
        return self._call()


def raised_in_worker(call):
    # The call may be a lambda, which only a fork can pass on.
    loader = DataLoader(Calling(call), num_workers=1, multiprocessing_context="fork")
    error = raised_by(lambda: list(loader))
    # torch ends the worker when the loader's iterator is freed.
    traceback.clear_frames(error.__traceback__)
    return error
