"""A private random number generator for picks, jitter and backoff.

The global generator of the ``random`` module belongs to the application. If the application seeded
it, all workers would pick the same instances and retry in lockstep. Drawing from it would also
disturb the application's reproducible sequence.
"""

from random import Random
from typing import Final

from waypost._base.os.forks import after_fork

_random = Random()
random: Final = _random.random  # Returns a number in [0, 1).

# Reseed after a fork. Otherwise, all child processes would generate the same random numbers.
after_fork(_random.seed)
