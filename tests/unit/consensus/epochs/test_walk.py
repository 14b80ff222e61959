"""Short random walks across epochs and engines. See ``walk`` for the invariants."""

import pytest

from tests.unit.consensus.epochs.walk import Walk

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("block", range(4))
def test_random_walk_keeps_the_invariants(block: int) -> None:
    epochs = 0
    for seed in range(block * 25, block * 25 + 25):
        walk = Walk(seed)
        walk.run(400)
        epochs += walk.epochs
    assert epochs > 50, "the walks made too few epoch changes to be meaningful"
