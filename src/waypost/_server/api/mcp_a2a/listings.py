"""Define the directory's entries, each of which describes an MCP server version or an A2A agent."""

import re
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlsplit

import msgspec

from waypost._protocol.health_checks import Check
from waypost._protocol.mcp_a2a.descriptions import (
    PROTOCOLS,
    VERSION,
    Described,
    DescriptionKind,
    mcp_path_of,
    mcp_url_of,
    origin_of_instance,
    public_base_url_of,
    read_description,
    text_of,
)
from waypost.errors import Invalid
from waypost.model import (
    Instance,
    InstanceId,
    Record,
    ServiceName,
    dotted_name,
    is_lane,
    validate_service,
)

_SEMANTIC: Final = re.compile(r"v?(\d+(?:\.\d+)*)(?:-([^+]*))?(?:\+.*)?")
_LABEL_CHARS_MAX: Final = 100
"""The maximum length of a label that is derived from a service name.

The label becomes part of an MCP server name, and MCP limits the length of those names.
"""
_URL_PUNCTUATION: Final = "%/?:@!$&'()*+,;="
"""The punctuation characters that are not escaped in a URL.

RFC 3986 allows them in a path or a query. "%" is included to preserve existing escape sequences.
"""


class ListingKey(NamedTuple):
    protocol: DescriptionKind
    name: str
    version: str
    """The server version. It is empty for an A2A agent, which has only one card at a time."""
    service: ServiceName


class ListedReplica(msgspec.Struct, frozen=True):
    """An instance, together with its description and its MCP or A2A health check."""

    record: Record
    check: Check
    described: Described

    def url(self, path: str, query: str) -> str:
        """Return the URL at which clients reach a path on this replica."""
        instance = self.record.instance
        base = public_base_url_of(instance) or origin_of_instance(instance)
        target = path.removeprefix("/") + (f"?{query}" if query else "")
        return f"{base}/{quote(target, _URL_PUNCTUATION)}"

    def mcp_url(self) -> str:
        """Return the URL of the replica's MCP endpoint."""
        # Use the path of the health check, because a passing check proves that the path works.
        # Don't use the check's query string, because it may contain a token.
        query = mcp_url_of(self.record.instance, self.described).query
        return self.url(urlsplit(self.check.target).path, query)

    def a2a_url(self, declared: str) -> str:
        """Return the replica's URL for an interface URL declared in its agent card."""
        parts = urlsplit(declared)
        return self.url(parts.path, parts.query)


class Listing:
    """One directory entry, with its description, its replicas and its timestamps."""

    def __init__(self, key: ListingKey, text: str) -> None:
        self.key = key
        self.text = text
        """The JSON description of the MCP server or A2A agent.

        If the replicas have different descriptions, this is the description of the newest live
        replica.
        """
        self.described = read_description(key.protocol, text)
        self.published_ms = self.updated_ms = 0
        """The publication and update times in Unix milliseconds, or 0 if the entry was never
        listed.
        """
        self.alive: set[InstanceId] = set()
        self.is_listed = False
        self.replicas: list[ListedReplica] = []
        """All replicas, including unhealthy and draining ones."""
        self.live: list[ListedReplica] = []
        """The healthy replicas, oldest first. Only their URLs are returned to clients."""

    def note(self, text: str, at_ms: int) -> None:
        """Set the description to ``text``, and list the entry if it has a live replica.

        If this changes the entry, record ``at_ms`` as the update time.
        """
        if (text, bool(self.alive)) == (self.text, self.is_listed):
            return
        self.text, self.described = text, read_description(self.key.protocol, text)
        self.is_listed = bool(self.alive)
        self.updated_ms = max(at_ms, self.updated_ms)
        self.published_ms = self.published_ms or at_ms

    def fields(self) -> dict[str, Any]:
        """Return a copy of the description, without null values."""
        fields = msgspec.json.decode(self.text, type=dict[str, Any])
        return {name: value for name, value in fields.items() if value is not None}

    def rank(self) -> tuple[object, ...]:
        """Return a sort key that orders versions according to semver.org.

        Versions that are not semantic sort before all others, in order of publication.
        """
        found = _SEMANTIC.fullmatch(self.key.version)
        if found is None:
            return False, self.published_ms
        early = [(0, int(p)) if p.isdigit() else (1, p) for p in (found[2] or "").split(".")]
        return True, [*map(int, found[1].split("."))], not found[2], early, self.published_ms


def descriptions_of(instance: Instance) -> Iterator[tuple[ListingKey, str]]:
    """Yield a (listing key, description) pair for each valid description of an instance."""
    if is_lane(instance.service):  # Clients find a server by the name in its description.
        return
    for protocol in PROTOCOLS:
        text = text_of(instance, protocol)
        if not text and protocol == "mcp" and mcp_path_of(instance):
            text = _default_description(instance)
        if text:
            with suppress(Invalid):
                # Skip the instance if its public URL is invalid, rather than list its private
                # address.
                public_base_url_of(instance)
                read = read_description(protocol, text)
                if protocol == "mcp":
                    yield ListingKey(protocol, read.name, read.version, instance.service), text
                else:
                    yield ListingKey(protocol, _label(instance.service), "", instance.service), text


def _default_description(instance: Instance) -> str:
    server = {
        "name": f"internal.waypost/{_label(instance.service)}",
        "description": instance.meta.get("description", ""),
        "version": instance.version if VERSION.fullmatch(instance.version) else "0.0.0",
    }
    return msgspec.json.encode(server).decode()


def _label(service: ServiceName) -> str:
    """Convert a service name to a label that is valid in URLs, URNs and MCP server names."""
    dotted = dotted_name(service)
    label = re.sub(r"[^a-z0-9._-]+", "-", dotted).strip(".-")[:_LABEL_CHARS_MAX] or "service"
    return label if validate_service(label) == service else f"{label}-{_hash(service, 12)}"


def _hash(text: str, digits: int) -> str:
    return sha256(text.encode()).hexdigest()[:digits]
