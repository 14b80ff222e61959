"""The lock for the counters that threads share and that must be exact.

On a free-threaded CPython, ``count += 1`` can lose an update. Estimates, such as the retry tokens
and the working set's call rate, tolerate that and take no lock.

Finalizers also count, at any point of any thread. The lock is therefore reentrant, and there is
only one, so no two threads can take locks in different orders. Hold it only for arithmetic.
"""

import os
from _thread import RLock
from typing import Any, Final, cast

counter_lock: Final = RLock()  # Gevent does not patch this class.

if hasattr(os, "register_at_fork"):  # Another thread may hold the lock during a fork.
    os.register_at_fork(after_in_child=cast("Any", counter_lock)._at_fork_reinit)
