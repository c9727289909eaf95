"""The servers for all tests in this directory."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.compat.differential.runner import Runner
from tests.compat.differential.servers import FACES, DrivenServer, Face, SocketServer, redis_with
from tests.support.cluster import Cluster


@pytest.fixture(scope="session", params=sorted(FACES))
def face(request: pytest.FixtureRequest) -> Face:
    """Parametrizes a test over the client port modes."""
    return FACES[request.param]


@pytest.fixture(scope="session")
def redis(face: Face, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SocketServer]:
    """A redis-server configured for the same mode."""
    with redis_with(face, tmp_path_factory.mktemp("redis")) as server:
        yield server


@pytest.fixture
def runner(face: Face, redis: SocketServer) -> Runner:
    """Compares raftkv in this process with that server."""
    return Runner(ours=DrivenServer(face), theirs=redis)


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster for all faces."""
    # On a busy machine the leader must not change during a case.
    patient = {"election_timeout_ms": 3000}
    with Cluster(tmp_path_factory.mktemp("cluster"), settings=patient) as cluster:
        cluster.start_and_wait()
        yield cluster
