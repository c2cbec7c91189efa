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
    error = raised_by(lambda: list(DataLoader(Calling(call), num_workers=1)))
    # torch ends the worker when the loader's iterator is freed.
    traceback.clear_frames(error.__traceback__)
    return error
