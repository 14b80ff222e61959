"""Interpret DNS query names, following the naming scheme of Consul's DNS interface.

    NODE.node[.DC].DOMAIN    a machine
    HEX.addr[.DC].DOMAIN     an IP address as 8 or 32 hex digits
    ns.DOMAIN                this name server

``service_hosts`` parses the names of services.

A datacenter (DC) is a site. If the name includes a datacenter, only that site is searched.

This module does not access the catalog.
"""

import ipaddress
import re
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from waypost._base.net.name_caches import name_cache
from waypost._base.protocol.calls.service_hosts import (
    DOMAINS,
    Candidate,
    parse_list_host,
    parse_pick_host,
)
from waypost._server.api.dns.message import LABEL_BYTES_MAX, NAME_BYTES_MAX, Labels, write_name
from waypost._server.api.dns.settings import DATACENTER
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost.errors import Invalid
from waypost.model import AT_SITE, validate_service

# The most parsed hosts to cache. An answer parses the host of every instance, so the cache must be
# large enough for a big catalog.
_CACHED = 65_536

# Consul's labels for prepared queries, the service mesh, partitions and peers.
_UNSUPPORTED_KINDS: Final = frozenset(b"query connect virtual ingress ap peer sg".split())

_HEX: Final = re.compile(rb"[0-9a-f]{8}|[0-9a-f]{32}")


@name_cache(_CACHED)
def read_host(host: str) -> bytes | Labels | None:
    """Parse a host as a packed IP address or DNS labels, or return None if it is neither."""
    # One answer may contain thousands of addresses, and the ipaddress module is slow.
    with suppress(OSError, ValueError):
        packed = socket.inet_pton(socket.AF_INET, host)
        if socket.inet_ntoa(packed) == host:  # POSIX allows leading zeros, but ipaddress does not.
            return packed

    if host.lower().rstrip(".") == "localhost":
        return b"\x7f\x00\x00\x01"

    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return _read_name(host)

    if isinstance(address, ipaddress.IPv6Address):
        if address.scope_id is not None:
            return None
        return address.ipv4_mapped.packed if address.ipv4_mapped else address.packed
    return address.packed


def _read_name(host: str) -> Labels | None:
    labels = tuple(host.lower().removesuffix(".").encode().split(b"."))
    for label in labels:
        if not 0 < len(label) <= LABEL_BYTES_MAX or b":" in label or b"%" in label:
            return None

    encoded_bytes = sum(len(label) + 1 for label in labels)
    return labels if encoded_bytes < NAME_BYTES_MAX else None


class OfService(msgspec.Struct, frozen=True, gc=False):
    """A query for a service.

    The name may have several interpretations. The first candidate that is a registered service is
    used.
    """

    candidates: tuple[Candidate, ...]

    # True if the grammar has longer names that end in this one, whatever the catalog holds.
    is_branch: bool = False

    # The endings of service names. This DNS name is above that of every service whose name ends in
    # a dot and one of these candidates.
    ends: tuple[Candidate, ...] = ()

    picks: tuple[Candidate, ...] = ()  # The candidates for which the name is `NAME.pick`.


class OfNode(msgspec.Struct, frozen=True, gc=False):
    """A lookup of a machine's addresses."""

    name: str


class OfAddress(msgspec.Struct, frozen=True, gc=False):
    """A DNS name that encodes an IP address. ``address`` is the packed 4- or 16-byte form."""

    address: bytes


class OfServer(msgspec.Struct, frozen=True, gc=False):
    """The name ``ns.DOMAIN``, which refers to this name server."""


class Apex(msgspec.Struct, frozen=True, gc=False):
    """The zone apex, which is the domain itself."""


class Branch(msgspec.Struct, frozen=True, gc=False):
    """An empty non-terminal, which is a name that has subdomains but no records."""


class Nothing(msgspec.Struct, frozen=True, gc=False):
    """A name in the registry's domains that cannot exist, regardless of the catalog."""


class Unsupported(msgspec.Struct, frozen=True, gc=False):
    """A kind of lookup that Consul supports and Waypost does not."""


class Reverse(msgspec.Struct, frozen=True, gc=False):
    """A reverse lookup of an IP address."""

    address: bytes


class ForeignName(msgspec.Struct, frozen=True, gc=False):
    """A name outside the registry's domains."""


Meaning = (
    OfService
    | OfNode
    | OfAddress
    | OfServer
    | Apex
    | Branch
    | Nothing
    | Unsupported
    | Reverse
    | ForeignName
)


class Names:
    """Parses and builds DNS names for a registry's domains and datacenter."""

    def __init__(
        self,
        domains: Sequence[str] = DOMAINS,
        datacenter: str = DATACENTER,
        sites: Iterable[str] = (),
    ) -> None:
        """Create a parser. ``sites`` contains the names of the other datacenters."""
        self._sites = {site.encode() for site in sites}
        self._domains: list[Labels] = [
            tuple(domain.lower().encode().split(b".")) for domain in domains
        ]
        self._datacenter = datacenter.lower().encode()

    def count_domain_labels(self, labels: Labels) -> int:
        """Return the number of labels in the longest registry domain that matches, or else 0."""
        sizes = (len(domain) for domain in self._domains if labels[-len(domain) :] == domain)
        return max(sizes, default=0)

    def meaning_of(self, labels: Labels) -> Meaning:
        """Return the kind of lookup that a lowercase name represents."""
        size = self.count_domain_labels(labels)
        return self._ours(labels[:-size]) if size else _reverse(labels)

    def _ours(self, parts: Labels) -> Meaning:
        """Interpret the labels that precede the registry's domain."""
        if not parts:
            return Apex()
        if parts == (b"ns",):
            return OfServer()

        rest, site = self._split_site(parts)
        match rest:
            # These names have no records, but are the ends of longer names: "service" of
            # "NAME.service", and "NAMESPACE.ns" of "NAME.service.NAMESPACE.ns".
            case [] | [b"service" | b"node" | b"addr"] | [_, b"ns"] | [b"service", _, b"ns"]:
                return Branch()
            case [_, *_, kind] if kind in _UNSUPPORTED_KINDS:
                return Unsupported()
            case [*name, b"node"]:
                # Only services are replicated between sites.
                is_here = site == self._datacenter
                return OfNode(b".".join(name).decode("latin-1")) if is_here else Unsupported()
            case [label, b"addr"] if _HEX.fullmatch(label):
                return OfAddress(bytes.fromhex(label.decode()))
            case _:  # ``_service`` parses the site itself, so it gets the whole name.
                return self._service_or_branch(b".".join(parts).decode(errors="replace"), rest)

    def _service_or_branch(self, name: str, without_site: Labels) -> Meaning:
        """Interpret a name that can be a service, and can also be the end of a longer name."""
        match without_site:
            # These are the ends of "SITE.dc", "NAMESPACE.ns.SITE" and "_NAME._TAG", and of a
            # name with a namespace to which a template has appended ".service".
            case [b"dc" | b"ns"] | [b"ns", b"service"]:
                is_branch = True
            case [_, b"ns", b"service"] | [b"service", _, b"ns", b"service"]:
                is_branch = True
            case [b"pick"] | [b"pick", _, b"ns"] | [b"ns", b"pick"]:
                is_branch = True
            case [_, b"ns", b"pick"] | [b"service", _, b"ns", b"pick"]:
                is_branch = True
            case [tag] | [tag, _, b"ns"]:
                is_branch = tag.startswith(b"_")
            case [tag, b"service" | b"pick"] | [tag, b"service" | b"pick", _, b"ns"]:
                is_branch = tag.startswith(b"_")
            case _:
                is_branch = False

        meaning = self._service(name)
        if not isinstance(meaning, OfService):
            return Branch() if is_branch else meaning

        ends: list[Candidate] = []
        if not name.startswith("_"):  # The underscore marks the start of a service's name.
            ends += (each for each in meaning.candidates if not each.tag)
            # "orders._tcp" is above "_eu.orders._tcp".
            if "._" in name and isinstance(as_srv := self._service(f"_{name}"), OfService):
                ends += as_srv.candidates
        return OfService(meaning.candidates, is_branch, tuple(ends), meaning.picks)

    def _split_site(self, parts: Labels) -> tuple[Labels, bytes]:
        """Return the labels before a final "SITE" or "SITE.dc", and that site.

        A name without such an ending refers to this site.
        """
        has_dc_label = parts[-1] == b"dc" and parts != (b"dc",)
        without_dc = parts[:-1] if has_dc_label else parts
        if self._is_site(without_dc[-1]):
            return without_dc[:-1], without_dc[-1]
        return parts, self._datacenter

    def _is_site(self, label: bytes) -> bool:
        return label == self._datacenter or label in self._sites

    def _service(self, labels: str) -> Meaning:
        """Return the services that the dotted labels before the domain can mean."""
        lists = self._validated(*parse_list_host(labels))
        picks = self._validated(*parse_pick_host(labels))
        return OfService(lists + picks, picks=picks) if lists or picks else Nothing()

    def _validated(self, candidates: list[Candidate], site: str) -> tuple[Candidate, ...]:
        """Return the candidates that can exist, with their names in the catalog."""
        if site and not self._is_site(site.encode()):
            return ()

        # If there are other sites, a name with a site must only match the instances of that site.
        suffix = AT_SITE + site if site and self._sites else ""
        valid: list[Candidate] = []
        for name, tag in candidates:
            # The service of the registry's own nodes is looked up without a site.
            is_own = name == OWN_SERVICE and site.encode() == self._datacenter
            try:
                service = name if is_own else validate_service(name) + suffix
            except Invalid:
                continue
            valid.append(Candidate(service, tag))
        return tuple(valid)

    def written(self, name: str) -> bytes:
        """Encode ``NAME.DATACENTER.DOMAIN``, using the first configured domain.

        Return empty bytes if the result is not a valid DNS name.
        """
        labels = (*name.encode().split(b"."), self._datacenter, *self._domains[0])
        if not all(0 < len(label) <= LABEL_BYTES_MAX for label in labels):
            return b""

        encoded = write_name(labels)
        return encoded if len(encoded) <= NAME_BYTES_MAX else b""


def _reverse(labels: Labels) -> Meaning:
    """Parse an ``in-addr.arpa`` or ``ip6.arpa`` name (RFC 1035, 3.5; RFC 3596, 2.5)."""
    # The labels are the 4 bytes or the 32 hex digits of the address, in reverse order.
    parts = labels[:-2]
    domain = labels[-2:]
    if domain == (b"in-addr", b"arpa") and len(parts) == 4:
        text = b".".join(reversed(parts)).decode("latin-1")
    elif domain == (b"ip6", b"arpa") and len(parts) == 32:
        digits = b"".join(reversed(parts)).decode("latin-1")
        text = ":".join(digits[at : at + 4] for at in range(0, len(digits), 4))
    else:
        return ForeignName()

    try:
        return Reverse(ipaddress.ip_address(text).packed)
    except ValueError:
        return ForeignName()
