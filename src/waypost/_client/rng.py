"""Random numbers for picks, jitter and backoff.

They do not come from the generator of the ``random`` module, which belongs to the user's program.
If a program seeds that one, all its workers would pick the same instances and retry at the same
moments, and each of our draws would change the sequence that the program wants to repeat.
"""

import os
from random import Random
from typing import Final

_random = Random()
random: Final = _random.random
"""Return a random number from 0 up to, but not including, 1."""

# Without this, processes forked from one parent would all draw the same numbers.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_random.seed)
