import os
import random

import waypost
from waypost._client import rng
from waypost.testing._registry import TemporaryRegistry


def test_a_program_that_seeds_its_random_numbers_gets_the_same_with_a_client_beside(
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


def test_processes_forked_from_one_do_not_draw_the_same() -> None:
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
