"""Run Patroni's own Consul code for leader election, without PostgreSQL.

    patroni_primary.py NAME HOST:PORT

The program prints the time spans during which it would let a primary run. Its loop follows
``patroni/ha.py``: the lock holder stays primary until the watchdog resets the machine, 5 s
(``safety_margin``) before the TTL expires. Each renewal postpones the reset.
"""

import json
import logging
import sys
import time

from patroni.dcs.consul import Consul
from patroni.exceptions import DCSError
from patroni.postgresql.mpp import get_mpp

NAME, NODE = sys.argv[1:]
TTL_S, LOOP_S, SAFETY_S = 20, 2, 5


def keeps_the_lock(dcs: Consul) -> bool:
    try:
        cluster = dcs.get_cluster()
        if cluster.is_unlocked():
            return dcs.attempt_to_acquire_leader()
        return cluster.leader.name == NAME and dcs.update_leader(cluster, None)
    except DCSError:
        return False


def main() -> None:
    host, _, port = NODE.rpartition(":")
    request = {"scope": "db", "name": NAME, "host": host, "port": int(port)}
    dcs = Consul({**request, "ttl": TTL_S, "loop_wait": LOOP_S, "retry_timeout": 5}, get_mpp({}))
    until = 0
    while True:
        is_primary = keeps_the_lock(dcs)
        now = time.monotonic_ns()
        if is_primary and (until == 0 or now < until):
            until = now + (TTL_S - SAFETY_S) * 10**9
            print(json.dumps([now, until]), flush=True)
        else:  # The candidate was demoted, or the watchdog has reset it.
            until = 0
        time.sleep(LOOP_S)


logging.basicConfig(level=logging.INFO, stream=sys.stderr)
main()
