"""Tests of the GPU path. `make gpu-emulated` runs them on emulated GPUs (tests/support/fakegpu)."""

import pytest

from tests.support.fakegpu import IS_EMULATED

EMULATED = [
    pytest.mark.gpu,
    pytest.mark.skipif(not IS_EMULATED, reason="needs emulated GPUs: make gpu-emulated"),
]
