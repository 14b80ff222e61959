"""The client has its own random number generator."""

import os
import random

import waypost
from waypost._client import rng
from waypost.testing._registry import TemporaryRegistry


def test_client_leaves_the_global_random_state_unchanged(
    waypost_registry: TemporaryRegistry,
) -> None:
    random.seed(7)
    before = random.getstate()

    with waypost.connect(waypost_registry.address) as registry:
        for port in (8001, 8002):
            registry.register("orders", host="10.0.0.1", port=port)
        orders = registry.service("orders")
        for _ in range(20):
            with orders.call():
                pass

    assert random.getstate() == before


def test_forked_child_gets_different_random_numbers() -> None:
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(writing, repr(rng.random()).encode())
        os._exit(0)
    os.waitpid(child, 0)
    os.close(writing)
    with os.fdopen(reading) as pipe:
        child_value = float(pipe.read())

    assert child_value != rng.random()
