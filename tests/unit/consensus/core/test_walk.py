"""Short random walks of both engines. Run the ``walk`` module for longer ones."""

import pytest

from .walk import run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.parametrize("seed", range(30))
def test_random_walk_keeps_the_invariants(engine: str, seed: int) -> None:
    walk = run(engine, seed, 400)

    assert walk.steps == 400


def test_walks_commit_entries_and_elect_leaders() -> None:
    walks = [run(engine, seed, 400) for engine in ("raft", "paxos") for seed in range(100, 114)]

    assert sum(len(walk.log) for walk in walks) > 200
    assert sum(len(walk.leaders) for walk in walks) > 30


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_walk_is_deterministic(engine: str) -> None:
    first, second = run(engine, 7, 600), run(engine, 7, 600)

    assert first.log == second.log
    assert first.commit_times == second.commit_times
    assert first.responses == second.responses
