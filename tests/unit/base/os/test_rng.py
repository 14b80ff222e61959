"""The client has its own random number generator."""

import random
import subprocess
import sys

import pytest

import waypost
from waypost.testing._registry import TemporaryRegistry

pytestmark = pytest.mark.slow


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


FORK = """
import os
from waypost._base.os import rng
if os.fork():
    os.wait()
print(rng.random())
"""


def test_forked_child_gets_different_random_numbers() -> None:
    # The test's own process has threads, so it cannot fork safely.
    in_child, in_parent = subprocess.check_output([sys.executable, "-c", FORK]).split()

    assert in_child != in_parent
