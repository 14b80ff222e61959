"""Acquire a lock repeatedly with py-consul, and print the time spans during which it was held.

py_locker.py NAME HOST:PORT...       Fails over to the next address if a node does not respond.
"""

import json
import sys
import time

import consul

NAME, *NODES = sys.argv[1:]


def send_request(do):
    """Call ``do`` with a client. After an error, switch to the next node and return None."""
    host, _, port = NODES[0].rpartition(":")
    try:
        return do(consul.Consul(host=host, port=int(port)))
    except Exception as error:
        print(repr(error), file=sys.stderr, flush=True)
        NODES.append(NODES.pop(0))
        time.sleep(0.05)  # Don't spin while the cluster has no leader.
        return None


def retry(do):
    while (response := send_request(do)) is None:
        pass
    return response


def is_mine(session):
    _, entry = retry(lambda c: c.kv.get("locks/one", consistency="consistent"))
    return entry is not None and entry.get("Session") == session


def main():
    session = retry(lambda c: c.session.create(NAME, ttl=20, lock_delay=0))
    renewed = time.monotonic()
    while True:
        if time.monotonic() - renewed > 3:
            retry(lambda c: c.session.renew(session))
            renewed = time.monotonic()
        is_acquired = send_request(lambda c: c.kv.put("locks/one", NAME, acquire=session))
        if is_acquired is None:
            is_acquired = is_mine(session)
        if not is_acquired:
            time.sleep(0.02)  # The interval between attempts.
            continue
        since = time.monotonic_ns()
        time.sleep(0.02)  # The time for which the lock is held.
        until_ns = time.monotonic_ns()
        print(json.dumps([since, until_ns]), flush=True)
        while send_request(lambda c: c.kv.put("locks/one", "", release=session)) is None:
            if not is_mine(session):
                break
        time.sleep(0.03)  # This exceeds the interval between attempts, so another client wins.


main()
