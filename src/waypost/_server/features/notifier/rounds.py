"""Choose the sender among the nodes that have a URL, and run its rounds.

There are two ledgers, because both sides of a partition have a sender. The side without a quorum
changes only the ledger of the quorum, and the other side only that of all other problems. When the
partition heals, the newer version of each ledger therefore has all that was announced.

A message is recorded after its delivery. If the sender dies in between, the message is repeated.
"""

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.problems import NodeProblem
from waypost._server.features.diagnostics.node_reports import NodeReports
from waypost._server.features.notifier.destination import Destination
from waypost._server.features.notifier.ledger import ROUND_S, Ledger
from waypost._server.features.notifier.message import message_of, plain
from waypost._server.features.notifier.survey import (
    PEER_WAIT_S,
    lost_quorum,
    survey_problems,
    survey_quorum,
)
from waypost._server.pki.private_files import replace_private
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel
from waypost.errors import WaypostError

# The file in the data directory that keeps the ledgers while all nodes are down.
LEDGERS_FILE: Final = "notified"

# The longest time between two attempts. Each failure adds a round, because a receiver that has
# timed out may have posted the message.
_RETRY_MAX_S: Final = 120

# How long a node needs a quorum before it can tell that a problem of the clients has ended. Its
# finders begin their graces again after a start or an outage, and the longest is a minute.
_SETTLED_S: Final = 90


class _Ledgers(NamedTuple):
    quorum: Ledger = Ledger()
    others: Ledger = Ledger()


class _Rank(NamedTuple):
    """The node with the lowest rank is the sender."""

    lacks_quorum: bool
    failures: int  # If one node cannot deliver, the next one tries.
    started_ms: int  # A node that has just started knows the least, and never takes over.
    name: str


class _State(msgspec.Struct, frozen=True):
    """What a node tells the others."""

    rank: _Rank | None  # None if the node cannot send.
    is_busy: bool  # Whether the node is in a round as the sender.
    ledgers: _Ledgers


class Notifier:
    """One node's part in sending the problems."""

    def __init__(self, node: Node, reports: NodeReports, url_file: Path) -> None:
        self._node = node
        self._reports = reports
        self._destination = Destination(url_file)
        self._started_ms = node.wall_ms()

        data_dir = node.settings.data_dir
        self._file = Path(data_dir, LEDGERS_FILE) if data_dir else None
        self._ledgers = _load(self._file)
        self._saved = self._ledgers

        self._was_chosen = False
        self._is_busy = False
        self._rounds_with_quorum = 0
        self._failures = 0  # This node's failed attempts since its latest delivery.
        self._failure = ""
        self._retry_at_ns = 0

        self._channel: Channel

    def attach(self) -> None:
        self._channel = self._node.peers.channel("notifier state", self._exchange)
        self._node.problems.add(self._problems)
        self._node.on_tick.append(self._on_tick)
        self._reports.send_test = self._send_test

    def _on_tick(self) -> None:
        if self._node.is_cut_off:
            self._rounds_with_quorum = 0

    def _problems(self) -> Iterator[NodeProblem]:
        message = self._destination.fault
        if self._failures and not message:
            message = (
                f"A notification was not delivered. {self._failure} Check the URL in the file of "
                "--notify-url-file, and the network. The node keeps trying."
            )
        if message:
            yield NodeProblem(
                "NotificationsFailing", "error", message, command="waypost doctor --notify"
            )

    async def run(self) -> None:
        while True:
            try:
                await self._take_part()
            except Exception as error:  # noqa: BLE001 - the next round may report this one
                self._node.problems.crashed("notifier", error)
            await asyncio.sleep(ROUND_S)

    async def _take_part(self) -> None:
        await self._reload()
        self._rounds_with_quorum += 1

        # One round is not enough, because a node may be starting, or may have missed a response.
        is_chosen = await self._is_chosen()
        is_sender = is_chosen and self._was_chosen
        self._was_chosen = is_chosen

        if is_sender:
            self._is_busy = True
            try:
                await self._review()
                await self._deliver()
            finally:
                self._is_busy = False

        await self._save()

        # Another node's delivery says nothing about this one, which may be the last one left.
        if self._failures and not any(ledger.unsent for ledger in self._ledgers):
            await self._attempt(self._note("This node failed to deliver, and can now do so again."))

    async def _reload(self) -> None:
        if await self._destination.reload():
            self._forget_failures()

    def _forget_failures(self) -> None:
        self._failures = 0
        self._retry_at_ns = 0

    # The other nodes

    def _state(self) -> _State:
        node = self._node
        rank = None
        if self._destination.is_usable and not node.is_stopping:
            rank = _Rank(lost_quorum(node) is not None, self._failures, self._started_ms, node.name)
        return _State(rank, self._is_busy, self._ledgers)

    async def _is_chosen(self) -> bool:
        """Exchange states with all nodes, and return True if this one should be the sender."""
        request = msgspec.msgpack.encode(self._state())

        async def ask(name: str) -> _State | None:
            with contextlib.suppress(WaypostError):  # A node without the option refuses the call.
                return self._learn(await self._channel.call(name, request, PEER_WAIT_S))
            return None

        names = {member.name for member in self._node.peers.members()} - {self._node.name}
        states = [state for state in await asyncio.gather(*map(ask, sorted(names))) if state]

        rank = self._state().rank
        if rank is None or any(state.is_busy for state in states):
            return False
        return all(state.rank is None or rank < state.rank for state in states)

    async def _exchange(self, body: bytes) -> bytes:
        self._learn(body)
        return msgspec.msgpack.encode(self._state())

    def _learn(self, body: bytes) -> _State:
        """Decode another node's state, and adopt its ledgers if they are newer."""
        state = msgspec.msgpack.decode(body, type=_State)
        self._ledgers = _Ledgers(*map(_newer, self._ledgers, state.ledgers))
        return state

    def _record(self, ledgers: _Ledgers) -> None:
        if ledgers != self._ledgers:
            self._ledgers = ledgers
            self._channel.broadcast(msgspec.msgpack.encode(self._state()))

    async def _save(self) -> None:
        ledgers = self._ledgers
        if self._file is None or ledgers == self._saved:
            return
        with contextlib.suppress(OSError):  # A full disk must still be announced.
            await asyncio.to_thread(replace_private, self._file, msgspec.msgpack.encode(ledgers))
            self._saved = ledgers

    # The sender

    async def _review(self) -> None:
        node = self._node
        no_quorum = lost_quorum(node)
        survey = None
        if no_quorum is None:
            entries = self._ledgers.others.entries
            is_settled = (self._rounds_with_quorum - 1) * ROUND_S >= _SETTLED_S
            survey = await survey_problems(node, self._reports, entries, is_settled=is_settled)

        quorum, others = self._ledgers
        quorum = quorum.after_round(*survey_quorum(no_quorum, quorum.entries), node.wall_ms())
        if survey is not None:
            others = others.after_round(*survey, node.wall_ms())
        self._record(_Ledgers(quorum, others))

    async def _deliver(self) -> None:
        node = self._node
        quorum, others = self._ledgers
        has_quorum = lost_quorum(node) is None
        unsent = quorum.unsent + others.unsent if has_quorum else quorum.unsent
        if not unsent or not await self._attempt(message_of(self._heading(), unsent)):
            return

        if has_quorum:
            others = others.after_delivery(node.wall_ms())
        self._record(_Ledgers(quorum.after_delivery(node.wall_ms()), others))

    async def _attempt(self, text: str) -> bool:
        """Send a message unless a failure is too recent, and return True if it was delivered."""
        if self._node.clock() < self._retry_at_ns:
            return False

        self._failure = await self._destination.send(text)
        if self._failure:
            self._failures += 1
            delay_s = min((self._failures - 1) * ROUND_S, _RETRY_MAX_S)
            self._retry_at_ns = self._node.clock() + delay_s * 1_000_000_000
            return False

        self._forget_failures()
        return True

    async def _send_test(self) -> str:
        await self._reload()
        text = self._note("This is a test. The node can send its problems here.")
        failure = await self._destination.send(text)
        if not failure:
            self._forget_failures()
        return failure

    def _note(self, text: str) -> str:
        return f"{plain(self._heading())}\n{text}"

    def _heading(self) -> str:
        node = self._node
        machine = socket.gethostname().partition(".")[0]
        return (
            f"Waypost {node.settings.site}, cluster {node.cluster} (node {node.name} on {machine})"
        )


def _newer(own: Ledger, other: Ledger) -> Ledger:
    return other if other.version > own.version else own


def _load(file: Path | None) -> _Ledgers:
    if file is not None:
        with contextlib.suppress(OSError, msgspec.DecodeError):
            return msgspec.msgpack.decode(file.read_bytes(), type=_Ledgers)
    return _Ledgers()
