"""Encode and decode the etcd v3 messages that the etcd engine uses.

Requests are built by functions that return bytes, and responses are parsed into structs. The field
numbers come from etcd's ``rpc.proto`` and ``kv.proto`` (in api/etcdserverpb and api/mvccpb) and are
stable across 3.x. grpcio can send raw bytes, so these few messages need neither the protobuf
runtime nor generated code.
"""

from typing import Final

import msgspec

from waypost._base.net.protobuf import FieldValues, chosen, message, number, octets

TXN: Final = "/etcdserverpb.KV/Txn"
RANGE: Final = "/etcdserverpb.KV/Range"
DELETE: Final = "/etcdserverpb.KV/DeleteRange"
WATCH: Final = "/etcdserverpb.Watch/Watch"
GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
REVOKE: Final = "/etcdserverpb.Lease/LeaseRevoke"
KEEP_ALIVE: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
MEMBER_LIST: Final = "/etcdserverpb.Cluster/MemberList"
STATUS: Final = "/etcdserverpb.Maintenance/Status"
ALARM: Final = "/etcdserverpb.Maintenance/Alarm"
AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"

# The operators of a comparison, which are the values of its field 1.
_EQUAL = 0
_GREATER = 1
# The properties of a key that can be compared, which are the values of field 2.
_VERSION = 0
_CREATE = 1
_MOD = 2


class KeyValue(msgspec.Struct, frozen=True, gc=False):
    """A key and its value at some revision. A missing key has a ``create_revision`` of 0."""

    key: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0  # The number of puts since the key was created, starting at 1.
    value: bytes = b""

    @property
    def exists(self) -> bool:
        return bool(self.create_revision)


ABSENT: Final = KeyValue()


class ResponseHeader(msgspec.Struct, frozen=True, gc=False):
    cluster_id: int = 0
    revision: int = 0
    raft_term: int = 0


class RangeResponse(msgspec.Struct, frozen=True):
    """The response to a range request.

    The keys are read at the requested revision, or at ``header.revision`` if no revision was
    requested.
    """

    header: ResponseHeader
    kvs: list[KeyValue]
    more: bool

    @property
    def one(self) -> KeyValue:
        """The result of a single-key request, or ``ABSENT`` if the key does not exist."""
        return self.kvs[0] if self.kvs else ABSENT


class TxnResponse(msgspec.Struct, frozen=True):
    """The response to a transaction: whether its comparisons succeeded, and its read results."""

    header: ResponseHeader
    succeeded: bool
    ranges: list[RangeResponse]


class Event(msgspec.Struct, frozen=True, gc=False):
    is_delete: bool
    kv: KeyValue


class WatchResponse(msgspec.Struct, frozen=True):
    """An ordered batch of watch events.

    etcd always sends all events of a revision in the same response.
    """

    header: ResponseHeader
    canceled: bool

    # The revision up to which etcd has compacted its history. It is 0 unless the watch failed
    # because its start revision was compacted.
    compact_revision: int

    cancel_reason: str
    events: list[Event]


# Requests
#
# ``number`` omits a field whose value is 0. ``chosen`` always writes it, as a ``oneof`` requires.


def version_is(key: bytes, version: int) -> bytes:
    """Encode a comparison with the key's version."""
    return number(1, _EQUAL) + number(2, _VERSION) + octets(3, key) + chosen(4, version)


def created_at(key: bytes, revision: int) -> bytes:
    """Encode a comparison with the key's creation revision, which is 0 if it does not exist."""
    return number(1, _EQUAL) + number(2, _CREATE) + octets(3, key) + chosen(5, revision)


def exists(key: bytes) -> bytes:
    return number(1, _GREATER) + number(2, _CREATE) + octets(3, key) + chosen(5, 0)


def modified_at(key: bytes, revision: int) -> bytes:
    """Encode a comparison with the key's latest revision, which is 0 if it does not exist."""
    return number(1, _EQUAL) + number(2, _MOD) + octets(3, key) + chosen(6, revision)


def range_request(
    key: bytes,
    end: bytes = b"",
    *,
    limit: int = 0,
    revision: int = 0,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    keys_only: bool = False,
) -> bytes:
    """Encode a linearizable read of one key, or of the keys in [key, end)."""
    return (
        octets(1, key)
        + octets(2, end)
        + number(3, limit)
        + number(4, revision)
        + number(8, keys_only)
        + number(10, min_mod_revision)
        + number(11, max_mod_revision)
    )


def get(key: bytes, end: bytes = b"") -> bytes:
    return message(1, range_request(key, end))


def put(key: bytes, value: bytes, lease: int = 0) -> bytes:
    return message(2, octets(1, key) + octets(2, value) + number(3, lease))


def delete(key: bytes, end: bytes = b"") -> bytes:
    return message(3, delete_request(key, end))


def delete_request(key: bytes, end: bytes = b"") -> bytes:
    """Encode a request to delete one key, or the keys in [key, end)."""
    return octets(1, key) + octets(2, end)


def txn(compares: list[bytes], success: list[bytes], failure: list[bytes]) -> bytes:
    """Encode a transaction that runs ``success`` if all comparisons hold, else ``failure``."""
    return b"".join(
        (
            *(message(1, comparison) for comparison in compares),
            *(message(2, operation) for operation in success),
            *(message(3, operation) for operation in failure),
        )
    )


def watch_request(key: bytes, end: bytes, start_revision: int, *, puts_only: bool = False) -> bytes:
    """Encode a request to watch [key, end), starting at ``start_revision``."""
    create = octets(1, key) + octets(2, end) + number(3, start_revision)
    # Field 5 is the event filter, and the value 1 (NODELETE) omits delete events.
    if puts_only:
        create += chosen(5, 1)
    return message(1, create)


def grant_request(ttl_s: int) -> bytes:
    return number(1, ttl_s)


def lease_request(lease: int) -> bytes:
    """Encode a request to revoke or renew a lease. Both requests have the same format."""
    return number(1, lease)


def authenticate_request(user: str, password: str) -> bytes:
    return octets(1, user.encode()) + octets(2, password.encode())


# Responses


def parse_range(encoded: bytes) -> RangeResponse:
    values = FieldValues(encoded)
    kvs = [_key_value(kv) for kv in values.repeated(2)]
    return RangeResponse(_header(values), kvs, bool(values.integer(3)))


def parse_txn(encoded: bytes) -> TxnResponse:
    values = FieldValues(encoded)
    ranges = list[RangeResponse]()
    for operation in values.repeated(3):
        # Field 1 is present only in the response to a read.
        ranges += map(parse_range, FieldValues(operation).repeated(1))
    return TxnResponse(_header(values), bool(values.integer(2)), ranges)


def parse_watch(encoded: bytes) -> WatchResponse:
    values = FieldValues(encoded)
    return WatchResponse(
        _header(values),
        canceled=bool(values.integer(4)),
        compact_revision=values.integer(5),
        cancel_reason=values.octets(6).decode(errors="replace"),
        events=[_event(event) for event in values.repeated(11)],
    )


def parse_lease(encoded: bytes) -> tuple[int, int]:
    """Return the lease id and TTL from a ``GRANT`` or ``KEEP_ALIVE`` response.

    The TTL is 0 if the lease has expired.
    """
    values = FieldValues(encoded)
    return values.integer(2), values.integer(3)


def parse_database_bytes(encoded: bytes) -> int:
    return FieldValues(encoded).integer(3)


def parse_raft_index(encoded: bytes) -> tuple[ResponseHeader, int]:
    """Return the header and the committed Raft index from a ``STATUS`` response."""
    response = FieldValues(encoded)
    return _header(response), response.integer(5)


def parse_alarms(encoded: bytes) -> list[int]:
    """Return the alarm types in an ``ALARM`` response (1 for NOSPACE, 2 for CORRUPT)."""
    return [FieldValues(alarm).integer(2) for alarm in FieldValues(encoded).repeated(2)]


def parse_token(encoded: bytes) -> str:
    return FieldValues(encoded).octets(2).decode()


def _header(response: FieldValues) -> ResponseHeader:
    values = FieldValues(response.octets(1))
    return ResponseHeader(
        cluster_id=values.integer(1), revision=values.integer(3), raft_term=values.integer(4)
    )


def _key_value(encoded: bytes) -> KeyValue:
    values = FieldValues(encoded)
    return KeyValue(
        key=values.octets(1),
        create_revision=values.integer(2),
        mod_revision=values.integer(3),
        version=values.integer(4),
        value=values.octets(5),
    )


def _event(encoded: bytes) -> Event:
    values = FieldValues(encoded)
    return Event(is_delete=bool(values.integer(1)), kv=_key_value(values.octets(2)))
