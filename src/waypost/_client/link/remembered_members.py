"""Keeps the addresses of a registry's members across the restarts of a program.

A connection string names the nodes of the day on which it was made, and all of them may be gone
by the next start. All clients of a systemd unit therefore share one file in ``$CACHE_DIRECTORY``.
Other clients remember nothing, so that a command which names one node fails if that node is down.

An address may pass to another machine, so only a connection string with a fingerprint has a file.
A registry that was restored from another's backup can have the same fingerprint. The file thus
counts only for a connection string that shares an address with it.

A program learns of new members only while it runs, so a monthly job may start with a file whose
nodes are all gone too. A deploy uses the registry of the machine's node, if it has one, so
``learn_from_own_node`` asks that node for the members.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.cache_files import (
    MEMBERS_FILE,
    open_cache_file,
    replace_cache_file,
    unit_directory,
)
from waypost._base.protocol.access.addresses import (
    ADDRESS_DEFAULT,
    ADDRESSES_MAX,
    Address,
    parse_addresses,
)
from waypost._base.protocol.access.connection_string import (
    ConnectionString,
    parse_connection_string,
)
from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._client.link.node_search import parse_node_addresses
from waypost._client.settings.options import CONNECT_TIMEOUT_S
from waypost.errors import Invalid, WaypostError

# How many former members are kept. The node that no longer lists them may be the stale one.
FORMER_MAX: Final = 8

# The unit that `waypost serve --install` writes.
NODE_UNIT: Final = Path("/etc/systemd/system/waypost.service")


class _Content(msgspec.Struct, frozen=True):
    members: tuple[str, ...] = ()
    former: tuple[str, ...] = ()  # The earlier members, the latest first.
    # The addresses of the connection strings that have led to these members.
    given: tuple[str, ...] = ()


def known_addresses(registry: ConnectionString) -> list[Address]:
    """Return the addresses of a connection string, followed by the remembered ones."""
    content = _read(registry)
    remembered = _parsed(content.members + content.former)
    return list(dict.fromkeys([*registry.addresses, *remembered]))


def former_members(registry: ConnectionString) -> list[Address]:
    """Return the addresses of the nodes that have left the registry."""
    return _parsed(_read(registry).former)


def remember_members(registry: ConnectionString, members: Sequence[Address]) -> None:
    """Store the members that a node has advertised on a connection made with ``registry``."""
    path = _path_of(registry)
    if path is None or not members:
        return

    before = _read(registry)
    current = sorted(set(map(str, members)))[:ADDRESSES_MAX]
    former = [text for text in before.members + before.former if text not in current]
    new_given = [text for text in map(str, registry.addresses) if text not in before.given]
    given = [*new_given, *before.given]

    content = _Content(tuple(current), tuple(former[:FORMER_MAX]), tuple(given[:ADDRESSES_MAX]))
    if content != before:
        with suppress(OSError):  # The next connection tries again.
            # One power cut may both restart this machine and destroy a node.
            replace_cache_file(path, msgspec.json.encode(content), is_durable=True)


def _path_of(registry: ConnectionString) -> Path | None:
    directory = unit_directory()
    if not registry.fingerprint or directory is None:
        return None
    return directory / MEMBERS_FILE.format(fingerprint=registry.fingerprint)


def _read(registry: ConnectionString) -> _Content:
    """Return the file's content, which is empty if it is unusable or about another registry."""
    path = _path_of(registry)
    if path is None:
        return _Content()

    try:
        with open_cache_file(path) as file:
            content = msgspec.json.decode(file.read(), type=_Content)
    except (OSError, *UNDECODABLE):
        return _Content()

    known = {*content.members, *content.former, *content.given}
    return _Content() if known.isdisjoint(map(str, registry.addresses)) else content


def _parsed(texts: Iterable[str]) -> list[Address]:
    addresses = list[Address]()
    for text in texts:
        with suppress(Invalid):
            addresses += parse_addresses(text)
    return addresses


def own_node_addresses(registry: ConnectionString) -> list[Address]:
    """Return where this machine's node may listen, or nothing if it could not be verified."""
    if not registry.fingerprint or not NODE_UNIT.exists():
        return []

    (default,) = parse_addresses(ADDRESS_DEFAULT)
    ports = dict.fromkeys(address.port for address in (*registry.addresses, default))
    return [Address(default.host, port) for port in ports]


async def learn_from_own_node(server: str) -> None:
    """Remember the members that this machine's node advertises, if it responds."""
    try:
        registry = parse_connection_string(server)
    except WaypostError:
        return  # The program's clients report this.

    origin = ClientOrigin(registry)
    for address in own_node_addresses(registry):
        with suppress(WaypostError):
            connection = await open_connection(
                address, CONNECT_TIMEOUT_S, origin, is_remembered=True
            )
            connection.abort("request completed")
            remember_members(registry, parse_node_addresses(connection.welcome.members))
            return
