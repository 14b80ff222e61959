"""Handle the native requests that read or write keys."""

from functools import partial
from typing import Final

import msgspec

from waypost._base.protocol.access.key_names import short_key, validate_key_name
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import (
    AllOrNothing,
    Command,
    DropKey,
    Origin,
    Outcome,
    PutKey,
    Refused,
    encode_part,
)
from waypost._base.protocol.native.keys import (
    KEY_WRITES_MAX,
    READ_BYTES_MAX,
    READ_KEYS_MAX,
    Key,
    KeyRead,
    KeyWrite,
    decode_key_read,
    decode_key_writes,
    too_large,
)
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.api.native.requester import Requester
from waypost._server.registry.auth.connections import NATIVE
from waypost._server.registry.auth.principals import using_principal
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid, WaypostError

# A command without an effect, whose outcome is 0. It takes the place of a refused one. A repeated
# write gets the outcomes of its first attempt, so the positions must not depend on the refusals.
_SKIPPED: Final = AllOrNothing(0)


def read(requester: Requester, frame_id: int, body: bytes) -> None:
    request = decode_key_read(body)
    validate_key_name(request.key, is_prefix=request.is_prefix)
    work = partial(_read, requester, request)
    requester.respond_later(frame_id, wire.PIECE, work, size=len(body))


async def _read(requester: Requester, request: KeyRead) -> list[Key]:
    await requester.node.barrier()
    requester.features.keys.admit_read(request.key, is_prefix=request.is_prefix)

    table = requester.reads.catalog.keys
    if request.is_prefix:
        chunks = table.chunks_under(request.key)  # Later writes do not affect these.
    else:
        pair = table.find(request.key)
        chunks = [] if pair is None else [[pair]]

    keys = list[Key]()
    size = 0
    async for chunk in cooperatively(chunks):
        for pair in chunk:
            if not pair.is_only_lock:
                keys.append(Key(short_key(pair.key), pair.value, pair.revision))
                size += len(pair.key.encode()) + len(pair.value)
        if len(keys) > READ_KEYS_MAX or size > READ_BYTES_MAX:
            raise too_large(request.key, "read at once", READ_KEYS_MAX, READ_BYTES_MAX)
    return keys


def write(requester: Requester, frame_id: int, body: bytes, client: str) -> None:
    """Propose the writes of one frame. They are unrelated, so a refusal affects only its own."""
    node = requester.node
    principal = requester.principal
    writes = decode_key_writes(body)
    if not 0 < len(writes) <= KEY_WRITES_MAX:
        raise Invalid(
            f"The frame has {len(writes)} writes. Send 1 to {KEY_WRITES_MAX} per frame.",
            field="commands",
        )
    node.admit("register")

    changes = list(map(_command_for, writes))
    with using_principal(principal):
        errors = requester.features.keys.admit_writes(changes)

    commands: list[Command] = [*changes]
    refusals = dict[int, Refused]()
    for position, error in errors.items():
        commands[position] = _SKIPPED
        refusals[position] = Refused(error.code, error.message)
        requester.connection.note_error(error)

    response = _Response(requester.connection, refusals)
    requester.connection.write_began()
    if len(refusals) == len(commands):
        response.completed(frame_id, node.revision, [0] * len(commands))
    elif principal is None:
        origin = Origin(client, frame_id) if client else None
        node.offer(encode_part(commands), response, frame_id, origin, NATIVE, commands)
    else:
        principal.offer(commands, response, frame_id, client, is_decoded=True)


def _command_for(write: KeyWrite) -> PutKey | DropKey:
    if write.value is None:
        return DropKey(write.key, cas=write.revision, is_value_only=True)
    return PutKey(write.key, write.value, cas=write.revision, is_value_only=True)


class _Response(msgspec.Struct):
    """Sends the outcomes of a write, with this node's refusals for the commands that it skipped."""

    connection: FramedConnection
    refusals: dict[int, Refused]

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        if self.refusals:
            # Any outcome but 0 comes from an earlier attempt, which did not skip the command.
            outcomes = [
                outcome or self.refusals.get(position, 0)
                for position, outcome in enumerate(outcomes)
            ]
        self.connection.write_ended()
        self.connection.send(wire.OUTCOMES, request_id, wire.encode((revision, outcomes)))

    def failed(self, request_id: int, error: WaypostError) -> None:
        self.connection.write_ended()
        self.connection.fault(request_id, error)
