"""Submit writes for all APIs except the native one, and return their outcomes as futures.

An HTTP client sends each registration in a request of its own. The registrations that one sender
makes in one iteration of the event loop are therefore combined into one write. It is admitted,
counted toward the limits, encoded and audited once, like the bulk write of a native client.

If a limit is near, each registration is submitted on its own, so that only the excess is refused.
The same happens if the whole write is refused because the identity has changed or a disk is full.
That second attempt has its own timeout, and counts toward the write rate again.
"""

import asyncio
from contextvars import Context
from functools import partial
from secrets import token_hex
from typing import Final

from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.instance_address import refuse_mtls_key
from waypost._base.protocol.native.commands import (
    IDENTITY_CHANGED,
    ActFor,
    AllOrNothing,
    Attach,
    Command,
    Deregister,
    Detach,
    Origin,
    Outcome,
    PutCheck,
    PutNode,
    Refused,
    Register,
    RegisterChecked,
    RemoveMachine,
    cost_of,
    decode_part,
    encode_part,
)
from waypost._base.protocol.native.provider_wire import Outcomes
from waypost._base.protocol.versions import V4
from waypost._server.registry.auth.limits import Usage
from waypost._server.registry.auth.principals import PROTOCOL, Principal
from waypost._server.registry.node import Node
from waypost._server.registry.operations.rehearsals import Rehearsals
from waypost._server.registry.writes.replica import BATCH_BYTES_MAX
from waypost.errors import ReadOnly, WaypostError
from waypost.model._limits import COMMANDS_PER_WRITE_MAX

_LEAVING: Final = frozenset((Deregister, Detach, RemoveMachine))
_REGISTERING: Final = frozenset(
    (AllOrNothing, Attach, Register, RegisterChecked, PutNode, PutCheck)
)

# The most commands and checks in a combined write, which must fit into an entry with others.
_COMBINED_COST_MAX: Final = COMMANDS_PER_WRITE_MAX // 4

# The maximum size of a combined write, which must fit into an entry with others.
_COMBINED_BYTES_MAX: Final = BATCH_BYTES_MAX // 4

Done = asyncio.Future[Outcomes]


def check_write(
    principal: Principal | None, commands: list[Command], validated: Command | None = None
) -> None:
    """Raise ``Denied`` or ``Invalid`` unless a principal may submit the commands.

    ``validated`` is a command whose fields the caller has already checked.
    """
    if principal is not None:
        principal.require(commands)
    for command in commands:
        if command is not validated:
            validate_fields(command)


async def write_for(
    node: Node, principal: Principal | None, commands: list[Command], *, is_repeated: bool = False
) -> Outcomes:
    """Check and commit commands for a principal, in a write of their own.

    If ``is_repeated`` is true, the write is sent again after the loss of a leader.
    """
    check_write(principal, commands)
    done: Done = asyncio.get_running_loop().create_future()
    client = token_hex(8) if is_repeated else None
    _submit_alone(node, principal, commands, PROTOCOL.get(), done, client)
    return await done


class Writer:
    """Submits writes to a node in the order in which it receives them from each sender."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._rehearsals = Rehearsals(node)
        # The registrations of this event loop iteration, by sender: a client's usage counters, the
        # `ActFor` command that names its identity in the log, and its protocol.
        self._open: dict[tuple[Usage | None, ActFor, str], _Combined] = {}

    def submit(self, principal: Principal | None, commands: list[Command]) -> Done:
        """Submit commands that are valid and authorized, and return a future for their outcomes.

        Raises:
            Invalid: An instance claims mutual TLS, which needs the native protocol.
        """
        for command in commands:
            register = command.register if isinstance(command, RegisterChecked) else command
            if isinstance(register, Register):
                refuse_mtls_key(register.instance.meta)

        is_group = bool(commands) and type(commands[0]) is AllOrNothing
        if is_group and self._node.catalog.version < V4:
            propose = partial(_submit_delayed, self._node, principal, PROTOCOL.get())
            return self._loop.create_task(self._rehearsals.write(principal, commands, propose))

        done: Done = self._loop.create_future()
        # Only the registrations of a principal are combined.
        if principal is None or not _REGISTERING.issuperset(map(type, commands)):
            self._flush()  # Earlier registrations must stay ahead of this write.
            _submit_alone(self._node, principal, commands, PROTOCOL.get(), done)
            return done

        key = principal.usage, principal.acts_for, PROTOCOL.get()
        combined = self._open.get(key)
        if combined is None:
            if not self._open:
                # The flush serves all senders, so it must not inherit this request's context.
                self._loop.call_soon(self._flush, context=Context())
            combined = _Combined(self._node, *key)
            self._open[key] = combined
        combined.members.append((principal, commands, done))
        return done

    def _flush(self) -> None:
        batches = self._open
        self._open = {}
        for combined in batches.values():
            combined.submit()


class _Combined:
    """The registrations of one sender, which share a write.

    The write queue reports the result of that write to ``completed`` or ``failed``.
    """

    def __init__(self, node: Node, usage: Usage | None, acts_for: ActFor, protocol: str) -> None:
        self._node = node
        self._usage = usage
        self._acts_for = acts_for
        self._protocol = protocol
        # The requests that share the write, each with its commands and its future.
        self.members: list[tuple[Principal, list[Command], Done]] = []
        self._command_count = 0
        self._byte_count = 0

    def submit(self) -> None:
        """Submit all members as one write if possible, and otherwise each member on its own."""
        node = self._node
        usage = self._usage
        commands = [
            command for _, member_commands, _ in self.members for command in member_commands
        ]
        try:
            part = encode_part([self._acts_for, *commands])
            decoded = decode_part(part)  # The write queue reuses this instead of decoding again.
        except Exception:  # noqa: BLE001
            self._split()  # Only the request with the malformed command must fail.
            return

        self._command_count = len(commands)
        self._byte_count = len(part)
        is_large = (
            len(part) > _COMBINED_BYTES_MAX or sum(map(cost_of, commands)) > _COMBINED_COST_MAX
        )
        if is_large:
            self._split()
            return
        if usage is not None and not usage.writes.is_far_from_limits(
            self._command_count, self._byte_count
        ):
            self._split()
            return

        waiters = [(done, len(member_commands)) for _, member_commands, done in self.members]
        request_id = node.awaited.expect(waiters)
        try:
            node.admit("register", len(self.members))
        except WaypostError as error:
            node.awaited.failed(request_id, error)
            return

        if usage is not None:
            usage.writes.begin(self._command_count, self._byte_count)
        origin = None  # The write is never sent again, so it needs no id for deduplication.
        node.offer(part, self, request_id, origin, self._protocol, decoded)

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        self._end_pending_write()
        awaited = self._node.awaited
        first = outcomes[0]
        has_identity_changed = type(first) is Refused and first.code == IDENTITY_CHANGED
        if not has_identity_changed:
            awaited.completed(request_id, revision, outcomes)
        elif awaited.forget(request_id):
            # The requests are still waiting. Repeat each one with its principal's new identity.
            for principal, commands, done in self.members:
                own_id = awaited.expect([(done, len(commands))])
                principal.offer_again(
                    commands, awaited, own_id, client=None, protocol=self._protocol
                )

    def failed(self, request_id: int, error: WaypostError) -> None:
        self._end_pending_write()
        # ``ReadOnly`` may apply to only some of the members, so each one is tried on its own.
        if not isinstance(error, ReadOnly) or len(self.members) == 1:
            self._node.awaited.failed(request_id, error)
        elif self._node.awaited.forget(request_id):
            self._split()

    def _end_pending_write(self) -> None:
        if self._usage is not None:
            self._usage.writes.end(self._command_count, self._byte_count)

    def _split(self) -> None:
        """Submit each member as a write of its own."""
        for principal, commands, done in self.members:
            try:
                _submit_delayed(self._node, principal, self._protocol, commands, done)
            except Exception as error:  # noqa: BLE001
                if not done.done():
                    done.set_exception(error)


def _submit_delayed(
    node: Node, principal: Principal | None, protocol: str, commands: list[Command], done: Done
) -> None:
    """Submit a write that has waited, during which the principal's grants may have changed."""
    if principal is not None:
        principal.require(commands)
    _submit_alone(node, principal, commands, protocol, done)


def _submit_alone(
    node: Node,
    principal: Principal | None,
    commands: list[Command],
    protocol: str,
    done: Done,
    client: str | None = None,
) -> None:
    """Submit commands as one write. With a ``client`` id, the write is safe to repeat."""
    only_removes = _LEAVING.issuperset(map(type, commands))
    node.admit("deregister" if only_removes else "register")

    request_id = node.awaited.expect([(done, len(commands))])
    if principal is None:
        origin = Origin(client, request_id) if client else None
        node.offer(encode_part(commands), node.awaited, request_id, origin, protocol)
    else:
        principal.offer(commands, node.awaited, request_id, client, protocol)
