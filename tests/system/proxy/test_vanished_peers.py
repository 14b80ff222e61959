"""The proxy notices a machine that has vanished, but keeps a peer that has only stopped reading.

The connections of all cases run at the same time, because each case takes 30 s.
"""

import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import product
from select import POLLERR, poll
from unittest.mock import Mock

from tests.support.namespaces import GATEWAY, Network, run_in_namespace
from tests.support.waiting import poll_until
from waypost import Balancer
from waypost._apps.proxy.outbound.upstreams import open_fixed
from waypost._apps.proxy.server import Proxy
from waypost._base.net.keepalive import UNACKNOWLEDGED_S, is_unacknowledged

LIMIT_S = 30
WATCHED_S = 45
"""How long the connections that must stay are watched."""


def test_only_a_vanished_peer_resets_the_other_side() -> None:
    result = run_in_namespace("tests.system.proxy.test_vanished_peers")

    assert result.code == 0, result.out


def test_only_a_vanished_peer_leaves_data_unacknowledged() -> None:
    result = run_in_namespace("tests.system.proxy.test_vanished_peers", "unacknowledged")

    assert result.code == 0, result.out


def fill(sender: socket.socket) -> None:
    """Send until the other side's window and all buffers on the way are full."""
    sender.settimeout(0.3)
    with suppress(TimeoutError):
        while True:
            sender.send(bytes(1 << 20))


def seconds_until_reset(near: socket.socket) -> float | None:
    began_s, errors = time.monotonic(), poll()
    errors.register(near, POLLERR)
    return time.monotonic() - began_s if errors.poll(WATCHED_S * 1000) else None


def connect(stack: ExitStack, network: Network, machine: str, role: str) -> socket.socket:
    """Connect a caller and an instance. Put one on the machine, and return the other."""
    with ExitStack() as place:
        if role == "instance":
            place.enter_context(network.inside(machine))
        host = network.hosts[machine] if role == "instance" else "127.0.0.1"
        listener = stack.enter_context(socket.create_server((host, 0)))
    upstream = open_fixed("tcp://db:0", GATEWAY)
    balancer = Balancer(f"static:db={host}:{listener.getsockname()[1]}")
    proxy = stack.enter_context(Proxy([upstream], balancer))
    for _ in range(2):  # The second call skips the wait for open connections.
        stack.callback(proxy.stop)
    with ExitStack() as place:
        if role == "caller":
            place.enter_context(network.inside(machine))
        caller = stack.enter_context(socket.socket())
    caller.connect(upstream.sockets[0].getsockname())
    instance = stack.enter_context(listener.accept()[0])
    return caller if role == "instance" else instance


def main() -> None:
    with Network(["gone", "alive"]) as network, ExitStack() as stack:
        cases = product(network.hosts, ("caller", "instance"), ("idle", "sending", "full"))
        near = {case: connect(stack, network, *case[:2]) for case in cases}
        for (*_, state), each in near.items():
            if state == "full":
                fill(each)
        network.unplug("gone")
        for (*_, state), each in near.items():
            if state == "sending":
                each.send(b"query")
        with ThreadPoolExecutor(len(near)) as threads:
            seconds = dict(zip(near, threads.map(seconds_until_reset, near.values()), strict=True))
    print(seconds)
    for (machine, _, state), each in seconds.items():
        if machine == "alive":
            assert each is None
        elif state != "full" or has_limit_on_probe_interval():
            assert each is not None
            assert each < LIMIT_S


def unacknowledged() -> None:
    with Network(["gone", "alive"]) as network, ExitStack() as stack:
        near = dict[str, socket.socket]()
        for machine, host in network.hosts.items():
            with network.inside(machine):
                listener = stack.enter_context(socket.create_server((host, 0)))
            near[machine] = stack.enter_context(socket.create_connection(listener.getsockname()))
        gone, alive = (Mock(get_extra_info={"socket": each}.get) for each in near.values())
        fill(near["alive"])
        network.unplug("gone")
        near["gone"].send(b"query")
        began_s = time.monotonic()
        poll_until(lambda: is_unacknowledged(gone) or is_unacknowledged(alive))
        assert UNACKNOWLEDGED_S - 1 < time.monotonic() - began_s < 2 * UNACKNOWLEDGED_S
        assert not is_unacknowledged(alive)


def has_limit_on_probe_interval() -> bool:
    """Return True if the kernel has TCP_RTO_MAX_MS."""
    with socket.socket() as sock, suppress(OSError):
        return bool(sock.getsockopt(socket.IPPROTO_TCP, 44))
    return False


if __name__ == "__main__":
    unacknowledged() if sys.argv[1:] else main()
