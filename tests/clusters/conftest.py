"""The Kubernetes cluster of the tests here. The tests of one file share its control plane."""

from collections.abc import Iterator

import pytest

from tests.clusters.control_plane import ControlPlane, control_plane
from tests.clusters.exact_job import train_undisturbed
from tests.clusters.kubernetes import Kubernetes, kubernetes_cluster


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as started:
        yield started


@pytest.fixture
def cluster(plane: ControlPlane) -> Iterator[Kubernetes]:
    with kubernetes_cluster(plane) as started:
        yield started


@pytest.fixture(scope="session")
def undisturbed(tmp_path_factory):
    """The working directory of a run of exact_job.py that nothing has interrupted."""
    folder = tmp_path_factory.mktemp("undisturbed")
    train_undisturbed(folder)
    return folder
