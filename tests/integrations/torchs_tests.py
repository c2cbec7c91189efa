"""Runs torch's own tests of its elastic agent and of stores with the rendezvous of Everstep.

    python -m tests.integrations.torchs_tests FOLDER

FOLDER has torch's `local_elastic_agent_test.py` and `test_store.py`. Most tests of the agent are there for each of
three backends; here they run once, with ours.
"""

import contextlib
import gc
import importlib
import multiprocessing
import sys
import unittest
from collections.abc import Callable
from typing import Any

from torch.distributed import Store  # type: ignore[attr-defined]
from torch.distributed.elastic.rendezvous import RendezvousParameters

from everstep.integrations.torchrun import create_handler
from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings

BACKENDS = ("_c10d", "_etcd", "_etcd_v2")


def tests_of_stores(theirs: Any) -> unittest.TestSuite:
    class OfARound(unittest.TestCase, theirs.StoreTestBase):  # type: ignore[misc]
        num_keys_total = 0

        def _create_store(self) -> Store:
            stack = contextlib.ExitStack()
            self.addCleanup(stack.close)
            lighthouse = stack.enter_context(Lighthouse.in_thread(LighthouseSettings(port=0)))
            handler = create_handler(
                RendezvousParameters("everstep", lighthouse.address, "job", 1, 1)
            )
            stack.callback(handler.shutdown)
            store = handler.next_rendezvous().store
            self.num_keys_total = store.num_keys() + 5  # that a test adds
            return store

    return unittest.defaultTestLoader.loadTestsFromTestCase(OfARound)


def tests_of_the_agent(theirs: Any) -> unittest.TestSuite:
    class WithEverstep(theirs.LocalElasticAgentTest):  # type: ignore[misc]
        @classmethod
        def setUpClass(cls) -> None:
            """No etcd."""

        @classmethod
        def tearDownClass(cls) -> None:
            """None."""

        def run_test_with_backend(self, backend: str, test_to_run: Callable[[], None]) -> None:
            del backend
            # These tests fork. A child that collects an earlier test's TCPStore aborts.
            gc.collect()
            with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
                self._backend, self._endpoint = "everstep", lighthouse.address
                test_to_run()

    once: dict[str, str] = {}
    for name in unittest.defaultTestLoader.getTestCaseNames(WithEverstep):
        stem = next(
            (name.removesuffix(backend) for backend in BACKENDS if name.endswith(backend)), name
        )
        once.setdefault(stem, name)
    return unittest.TestSuite(map(WithEverstep, once.values()))


def main() -> int:
    sys.path.insert(0, sys.argv[1])
    stores = tests_of_stores(importlib.import_module("test_store"))
    agent = tests_of_the_agent(importlib.import_module("local_elastic_agent_test"))
    return int(
        not unittest.TextTestRunner(verbosity=2)
        .run(unittest.TestSuite([stores, agent]))
        .wasSuccessful()
    )


if __name__ == "__main__":
    # These tests are from a torch for which that was the default.
    multiprocessing.set_start_method("fork")
    sys.exit(main())
