"""Machines, the links between them, and non-blocking TCP and UDP sockets in memory.

Only the sockets are replaced, so asyncio's transports, TLS and the HTTP libraries run unchanged.
No packet reaches a real network. TCP behaves as on Linux (see tcp(7)): it delivers in order,
retransmits with exponential backoff, blocks the sender if the receiver does not read, and resets a
connection that is closed with unread data. It has no keepalive and no congestion control.
"""

import errno
import itertools
import os
import socket
import struct
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from selectors import EVENT_READ, EVENT_WRITE
from typing import TYPE_CHECKING, Any, Final, Literal, Self

if TYPE_CHECKING:
    from tests.virtual.world import Process, VirtualWorld

Address = tuple[str, int]
_Segment = bytes | Literal["SYN", "SYN-ACK", "FIN"]

_LOOPBACK_DELAY_S: Final = 0.000_02
_LAN_DELAY_S: Final = 0.000_3
"""The mean one-way delays, which are typical of one machine and of one data center."""
_WINDOW_BYTES: Final = 256 << 10
"""The unread data at which a sender blocks. Linux starts with buffers of about this size."""
_RTO_S: Final = 0.2
_SYN_RTO_S: Final = 1.0
_RTO_MAX_S: Final = 120.0
_RETRIES: Final = 15
_SYN_RETRIES: Final = 6
"""The retransmission timeouts and counts are the defaults of Linux."""
_TCP_INFO: Final = getattr(socket, "TCP_INFO", None)
"""The option with the kernel's counters, of which only the round-trip time is set."""
_FIRST_PORT: Final = 32_768
_ANY: Final = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _is_loopback(host: str) -> bool:
    return host.startswith("127.") or host in ("::1", *_ANY.values())


class Machine:
    """A host with one address and its own loopback interface."""

    def __init__(self, name: str, ip: str) -> None:
        self.name, self.ip = name, ip
        self.has_power = True
        self.bound: dict[tuple[int, str, int], Socket] = {}
        """The bound sockets, by type, host and port."""
        self.ports = itertools.count(_FIRST_PORT)

    def socket_at(self, kind: int, host: str, port: int) -> Socket | None:
        wildcard = "::" if ":" in host else "0.0.0.0"
        return self.bound.get((kind, host, port)) or self.bound.get((kind, wildcard, port))


@dataclass(eq=False)
class LinkFault:
    """A fault of all links between two groups of machines, in both directions."""

    network: Network = field(repr=False)
    one: list[str]
    other: list[str]
    loss: float
    delay_s: float
    rejects: bool
    is_steady: bool = False

    def covers(self, a: str, b: str) -> bool:
        return (a in self.one and b in self.other) or (b in self.one and a in self.other)

    def repair(self) -> None:
        self.network.faults.remove(self)
        self.network.world.note(f"repaired the links between {self.one} and {self.other}")


class Network:
    """The machines of a world, and the faults of their links."""

    def __init__(self, world: VirtualWorld) -> None:
        self.world = world
        self.machines: dict[str, Machine] = {}
        self.faults: list[LinkFault] = []
        self._by_ip: dict[str, Machine] = {}

    def machine(self, name: str) -> Machine:
        """Return the machine with a name, and create it if necessary."""
        if name not in self.machines:
            high, low = divmod(len(self.machines), 250)
            ip = f"10.200.{high}.{low + 1}"
            self.machines[name] = self._by_ip[ip] = Machine(name, ip)
        return self.machines[name]

    def cut(
        self,
        one: Iterable[str],
        other: Iterable[str],
        *,
        loss: float | None = None,
        delay_s: float = 0.0,
        rejects: bool = False,
        is_steady: bool = False,
    ) -> LinkFault:
        """Break or degrade the links between two groups of machines, until ``repair`` is called.

        Args:
            one: The names of the machines on one side.
            other: The names of the machines on the other side.
            loss: The fraction of the packets that is lost. The default is 1, or 0 with a delay.
            delay_s: The mean delay that is added to the other packets.
            rejects: Whether a firewall responds to a lost TCP packet with a reset.
            is_steady: Whether the added delay has no jitter.
        """
        loss = float(not delay_s) if loss is None else loss
        fault = LinkFault(self, list(one), list(other), loss, delay_s, rejects, is_steady)
        self.faults.append(fault)
        self.world.note(str(fault))
        return fault

    def route(self, source: Machine, host: str) -> Machine | None:
        return source if _is_loopback(host) else self._by_ip.get(host)

    def faults_between(self, a: Machine, b: Machine | None) -> list[LinkFault]:
        if b is None or a is b:
            return []
        return [fault for fault in self.faults if fault.covers(a.name, b.name)]


class Socket:
    """The part of ``socket.socket`` that TCP and UDP share."""

    type: socket.SocketKind

    def __init__(self, process: Process, family: int) -> None:
        self.family, self.proto = socket.AddressFamily(family), 0
        self._process, self._machine, self._world = process, process.machine, process.world
        self._network = process.world.network
        self._fd = next(fd for fd in itertools.count(3) if fd not in process.sockets)
        process.sockets[self._fd] = self
        self._references, self._is_released = 1, False
        self._local: Address = _ANY[self.family], 0
        self._remote: Address | None = None
        self._options: dict[tuple[int, int], Any] = {}
        self._timeout: float | None = None
        self._errno = 0
        # With its own generator, a socket's delays do not depend on the traffic of the others.
        self._rng = Random(process.rng.getrandbits(64))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def events(self) -> int:
        """Return the selector events for which the socket is ready."""
        raise NotImplementedError

    def fileno(self) -> int:
        return self._fd

    def dup(self) -> Self:
        """Return this socket, which then stays open until it has been closed once more."""
        self._references += 1
        return self

    def detach(self) -> int:
        return self.dup().fileno()

    def close(self) -> None:
        self._references -= 1
        if not self._references:
            self.release()
            del self._process.sockets[self._fd]
            self._fd = -1

    def release(self) -> None:
        """Take the socket off the network, as the end of its process does."""
        self._is_released = True
        if self._machine.bound.get(key := (self.type, *self._local)) is self:
            del self._machine.bound[key]

    def setblocking(self, blocks: bool) -> None:
        self._timeout = None if blocks else 0.0

    def settimeout(self, timeout: float | None) -> None:
        self._timeout = timeout

    def gettimeout(self) -> float | None:
        return self._timeout

    def setsockopt(self, level: int, option: int, value: object) -> None:
        self._options[level, option] = value

    def getsockopt(self, level: int, option: int) -> Any:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ERROR):
            return self._errno
        return self._options.get((level, option), 0)

    def getsockname(self) -> Address:
        return self._local

    def getpeername(self) -> Address:
        if self._remote is None:
            raise _error(errno.ENOTCONN)
        return self._remote

    def bind(self, address: Address) -> None:
        machine = self._machine
        host, port = address[0] or _ANY[self.family], address[1] or next(machine.ports)
        if self._network.route(machine, host) is not machine:
            raise _error(errno.EADDRNOTAVAIL)
        if machine.socket_at(self.type, host, port):
            raise _error(errno.EADDRINUSE)
        self._local = host, port
        machine.bound[self.type, host, port] = self

    def connect(self, address: Address) -> None:
        self._remote = address[0], address[1]
        if not self._local[1]:
            self.bind((self._source_for(address[0]), 0))

    def _source_for(self, host: str) -> str:
        if self._local[0] != _ANY[self.family]:
            return self._local[0]
        if not _is_loopback(host):
            return self._machine.ip
        return "::1" if ":" in host else "127.0.0.1"

    def _raise_pending(self) -> None:
        number, self._errno = self._errno, 0
        if number:
            raise _error(number)

    def _notify(self) -> None:
        self._process.notify(self._fd)

    def _delay_s(self, target: Machine | None) -> float:
        faults = self._network.faults_between(self._machine, target)
        steady_s = sum(fault.delay_s for fault in faults if fault.is_steady)
        jittered_s = self._mean_delay_s(target) - steady_s
        return steady_s + jittered_s * (0.5 + self._rng.expovariate(2))

    def _mean_delay_s(self, target: Machine | None) -> float:
        mean_s = _LOOPBACK_DELAY_S if target is self._machine else _LAN_DELAY_S
        for fault in self._network.faults_between(self._machine, target):
            mean_s += fault.delay_s
        return mean_s

    def _fate(self, target: Machine | None) -> Literal["delivered", "lost", "rejected"]:
        for fault in self._network.faults_between(self._machine, target):
            if self._rng.random() < fault.loss:
                return "rejected" if fault.rejects else "lost"
        return "delivered" if target and target.has_power and self._machine.has_power else "lost"

    def _send_once(self, target: Machine | None, deliver: Callable[[], None]) -> None:
        """Send a packet that is not retransmitted."""
        if self._fate(target) == "delivered":
            self._world.after(self._delay_s(target), deliver)


class UdpSocket(Socket):
    type = socket.SOCK_DGRAM

    def __init__(self, process: Process, family: int) -> None:
        super().__init__(process, family)
        self._received: deque[tuple[bytes, Address]] = deque()

    def events(self) -> int:
        return EVENT_WRITE | (EVENT_READ if self._received or self._errno else 0)

    def send(self, data: bytes) -> int:
        return self.sendto(data, self.getpeername())

    def sendto(self, data: bytes, address: Address) -> int:
        if not self._local[1]:
            self.bind(self._local)
        datagram = bytes(data), (self._source_for(address[0]), self._local[1])
        target = self._network.route(self._machine, address[0])

        def deliver() -> None:
            if receiver := target.socket_at(self.type, *address[:2]):
                receiver._received.append(datagram)
                receiver._notify()
            elif self._remote:  # Only a connected socket reports the ICMP error.
                self._errno = errno.ECONNREFUSED
                self._notify()

        self._send_once(target, deliver)
        return len(data)

    def recvfrom(self, size: int) -> tuple[bytes, Address]:
        self._raise_pending()
        if not self._received:
            raise BlockingIOError
        data, sender = self._received.popleft()
        return data[:size], sender

    def recv(self, size: int) -> bytes:
        return self.recvfrom(size)[0]


class TcpSocket(Socket):
    type = socket.SOCK_STREAM

    def __init__(self, process: Process, family: int) -> None:
        super().__init__(process, family)
        self._backlog: deque[TcpSocket] | None = None
        """The connections that wait for ``accept``, or None if this socket does not listen."""
        self._peer: TcpSocket | None = None
        self._target: Machine | None = None
        self._in_flight: deque[tuple[float, _Segment]] = deque()
        """The segments that have not arrived, each with its earliest time of arrival."""
        self._unread_bytes = 0
        """The bytes that this socket has sent, and that its peer has not read."""
        self._received = bytearray()
        self._is_connected = self._is_broken = self._has_sent_fin = False
        self.has_hung_up = False
        """Whether the peer has closed or reset the connection."""

    def events(self) -> int:
        enough = self._options.get((socket.SOL_SOCKET, socket.SO_RCVLOWAT), 1)
        can_read = len(self._received) >= enough or self.has_hung_up or self._backlog
        can_write = self._is_broken or (self._is_connected and self._unread_bytes < _WINDOW_BYTES)
        return (EVENT_READ if can_read else 0) | (EVENT_WRITE if can_write else 0)

    def getsockopt(self, level: int, option: int, size: int = 0) -> Any:
        if (level, option) == (socket.IPPROTO_TCP, _TCP_INFO):
            round_trip_us = round(2e6 * self._mean_delay_s(self._target))
            return struct.pack("=68xI", round_trip_us)[:size]
        return super().getsockopt(level, option)

    def listen(self, _backlog: int = 0) -> None:
        self._backlog = self._backlog or deque()

    def accept(self) -> tuple[TcpSocket, Address]:
        if not self._backlog:
            raise BlockingIOError
        accepted = self._backlog.popleft()
        return accepted, accepted.getpeername()

    def connect(self, address: Address) -> None:
        super().connect(address)
        self._target = self._network.route(self._machine, address[0])
        if self._timeout == 0:
            self._transmit("SYN")
            raise BlockingIOError
        assert self._target is self._machine, "A blocking connect works only within one machine."
        self._arrive("SYN")
        self._raise_pending()

    def send(self, data: bytes) -> int:
        self._raise_pending()
        if self._is_broken or self._has_sent_fin:
            raise _error(errno.EPIPE)
        if self._unread_bytes >= _WINDOW_BYTES:
            raise BlockingIOError
        segment = bytes(data[: _WINDOW_BYTES - self._unread_bytes])
        self._unread_bytes += len(segment)
        self._transmit(segment)
        return len(segment)

    def sendmsg(self, buffers: Iterable[bytes]) -> int:
        return self.send(b"".join(buffers))

    def recv(self, size: int, flags: int = 0) -> bytes:
        if not self._received:
            self._raise_pending()
            if self.has_hung_up:
                return b""
            raise BlockingIOError
        data = bytes(self._received[:size])
        if flags != socket.MSG_PEEK:
            del self._received[:size]
            if self._peer._unread_bytes >= _WINDOW_BYTES:
                self._peer._notify()
            self._peer._unread_bytes -= len(data)
        return data

    def recv_into(self, buffer: memoryview) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def shutdown(self, _how: int) -> None:
        if not (self._has_sent_fin or self._is_broken):
            self._has_sent_fin = True
            self._transmit("FIN")

    def release(self) -> None:
        super().release()
        while self._backlog:
            waiting = self._backlog.popleft()
            waiting.reset()
            waiting.close()
        resets = self._received or (socket.SOL_SOCKET, socket.SO_LINGER) in self._options
        if self._is_connected and self._machine.has_power and not resets:
            self.shutdown(socket.SHUT_WR)
        elif self._backlog is None:
            self.reset()

    def reset(self) -> None:
        """Break the connection at this end, and send a reset to the other end."""
        self._break(errno.ECONNRESET)
        if self._peer is not None:
            self._send_once(self._target, partial(self._peer._break, errno.ECONNRESET))

    def _break(self, number: int) -> None:
        if not self._is_broken:
            self._errno = 0 if self.has_hung_up else number  # A reader still sees the earlier FIN.
            self._is_broken = self.has_hung_up = True
            self._notify()

    def _transmit(self, segment: _Segment) -> None:
        delay_s = self._delay_s(self._target)
        if not self._in_flight:
            self._world.after(delay_s, self._deliver)
        self._in_flight.append((self._world.elapsed_s + delay_s, segment))

    def _deliver(self, retries: int = 0) -> None:
        """Deliver the oldest segment, or retransmit it if it is lost."""
        _, segment = self._in_flight[0]
        is_syn, fate = segment == "SYN", self._fate(self._target)
        if self._is_broken and (is_syn or retries or fate != "delivered"):
            return
        if fate == "delivered":
            self._in_flight.popleft()
            if self._in_flight:
                self._world.after(self._in_flight[0][0] - self._world.elapsed_s, self._deliver)
            self._arrive(segment)
        elif fate == "rejected":
            self._break(errno.ECONNREFUSED if is_syn else errno.ECONNRESET)
        elif retries > (_SYN_RETRIES if is_syn else _RETRIES):
            self._break(errno.ETIMEDOUT)
        else:
            timeout_s = min((_SYN_RTO_S if is_syn else _RTO_S) * 2**retries, _RTO_MAX_S)
            self._world.after(timeout_s, partial(self._deliver, retries + 1))

    def _arrive(self, segment: _Segment) -> None:
        peer = self._peer
        if peer is None:
            self._reach_listener()
        elif peer._is_broken or (peer._is_released and segment != "FIN"):
            # The reset must not overtake the data that the peer sent before it closed.
            last_s = peer._in_flight[-1][0] if peer._in_flight else 0
            self._world.after(last_s - self._world.elapsed_s, peer.reset)
        else:
            if isinstance(segment, bytes):
                peer._received += segment
            elif segment == "FIN":
                peer.has_hung_up = True
            else:
                peer._is_connected = True
            peer._notify()

    def _reach_listener(self) -> None:
        listener = self._target.socket_at(self.type, *self._remote)
        if listener is None or listener._backlog is None:
            self._break(errno.ECONNREFUSED)
            return
        self._peer = peer = TcpSocket(listener._process, self.family)
        peer._local = self._remote
        peer._remote = self._source_for(self._remote[0]), self._local[1]
        peer._peer, peer._target, peer._is_connected = self, self._machine, True
        peer._transmit("SYN-ACK")
        listener._backlog.append(peer)
        listener._notify()
