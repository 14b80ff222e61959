"""Look up the DNS records for a question in the catalog.

A service name exists only while it has a usable instance. If all instances are critical, starting
or draining, or there are none, the result is NXDOMAIN. If no instance has an address of the
requested family, the result is NOERROR without answers. Both include the SOA record, whose TTL
controls negative caching (RFC 2308).

A node that has been out of contact with the cluster for ``NEGATIVE_AGE_MS_MAX`` returns SERVFAIL
instead of NXDOMAIN, so that resolvers try the next server. It keeps serving positive answers
regardless of their age, because stale instances are more useful than no answer.

A client's *scope* is its namespace and its grants, or None if it sees everything. A *share* is the
relative weight of a record, which decides how often the record comes first.

This module does no I/O. Size limits, ordering and caching are handled in ``replies``.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from waypost._protocol.calls.service_hosts import Candidate
from waypost._protocol.routing.offers import Offer, candidate_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.api.dns import message
from waypost._server.api.dns.message import (
    ANY,
    CNAME,
    NOERROR,
    NS,
    NXDOMAIN,
    PTR,
    REFUSED,
    SERVFAIL,
    SOA,
    SRV,
    TO_QUESTION,
    TXT,
    A,
    Question,
    write_name,
    write_record,
    write_soa,
    write_srv,
    write_texts,
)
from waypost._server.api.dns.names import (
    Apex,
    Branch,
    ForeignName,
    Meaning,
    Names,
    Nothing,
    OfAddress,
    OfNode,
    OfServer,
    OfService,
    Reverse,
    Unsupported,
    hex_label,
    read_host,
)
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.catalog.rows import Row
from waypost._server.registry.namespaces import DnsScope, full_name
from waypost._server.registry.reads.offers import offers_for, sample_of
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.runtime.chunking import Steps, at_once
from waypost.model import Record, dotted_name

NEGATIVE_AGE_MS_MAX: Final = 10_000
"""The maximum age of this node's data for which the node may still answer NXDOMAIN.

With older data, the node answers SERVFAIL instead. The limit is longer than a leader election, so
that an election does not cause SERVFAIL answers.
"""
PRIORITY: Final = 1
"""The priority of every SRV record. Consul uses the same value."""
RECORDS_MAX: Final = 4_096
"""The maximum number of records per answer.

More records could never fit. A TCP message holds at most 65,535 bytes, and the smallest address
record takes 16 bytes.
"""
SRV_RECORDS_MAX: Final = 2_048
"""The maximum number of SRV records per answer. More would not fit in a 64 KiB DNS message."""
LARGE: Final = 1_000
"""The instance count above which an answer is built in steps, because it takes over 10 ms."""
SPLIT_RECORDS_MAX: Final = 1_000
"""The approximate maximum number of records per answer for a service with a split.

SRV weights only give the split in a complete answer, and this many records fit in a TCP message.
"""
WEIGHT_MAX: Final = 65_535
"""The largest value of the 16-bit SRV weight field."""
_COARSE: Final = 256
"""The granularity of SRV weights in HAProxy.

HAProxy divides each SRV weight by this number and rounds up.
"""
_COARSE_MAX: Final = 255
"""The largest weight that can be multiplied by ``_COARSE`` without overflowing 16 bits."""
_REFRESH_S: Final = 3600
"""The SOA refresh interval.

Zone transfers are not supported, so the SOA timers simply match Consul's defaults.
"""
_RETRY_S: Final = 600
"""The SOA retry interval, which matches Consul's default."""
_EXPIRE_S: Final = 86_400
"""The SOA expiry time, which matches Consul's default."""


class ZoneData(Protocol):
    """The catalog data that the zone reads."""

    @property
    def revision(self) -> int:
        """The current catalog revision."""
        ...

    @property
    def age_ms(self) -> int:
        """An upper bound on how stale this node's data is, in milliseconds."""
        ...

    def service(self, name: str) -> Mapping[str, Record] | None:
        """Return a service's instances, keyed by id.

        Return None if the service has no instances or is hidden from DNS clients.
        """
        ...

    def rows(self, name: str) -> list[Row]:
        """Return the encoded instances of a service that ``service`` has returned."""
        ...

    def routing(self, name: str) -> RoutingRule | None:
        """Return the routing rule of a service that ``service`` has returned."""
        ...

    def awaits_site(self, name: str) -> bool:
        """Return True if the name cannot be resolved until a remote site has been copied."""
        ...

    def awaits_providers(self, names: tuple[str, ...]) -> bool:
        """Return True if the registry was just restored, and no name has a confirmed instance."""
        ...

    def hides(self, name: str, scope: DnsScope | None) -> bool:
        """Return True if DNS must not reveal anything about a service, even whether it exists."""
        ...

    def service_revision(self, name: str) -> int | None:
        """Return the revision of a service's latest change, or None if it has no instances."""
        ...

    def hosts_of_node(self, name: str, scope: DnsScope | None) -> list[str]:
        """Return the known addresses of a machine."""
        ...

    def meta_of_node(self, name: str, scope: DnsScope | None) -> Mapping[str, str]:
        """Return the metadata of a machine."""
        ...

    def nodes_at(self, address: bytes, scope: DnsScope | None) -> list[str]:
        """Return the names of the machines and cluster members that have this address."""
        ...

    def services_at(self, address: bytes) -> list[str]:
        """Return the names of the services that have a usable instance at this address."""
        ...


class DnsRecord(msgspec.Struct, frozen=True, gc=False):
    """An encoded answer record, with its additional record and its weight for shuffling."""

    record: bytes
    extra: bytes = b""
    weight: float = 1


class ZoneAnswer(msgspec.Struct, frozen=True, gc=False):
    """The result of a zone lookup, before it is encoded as a reply."""

    code: int
    items: tuple[DnsRecord, ...] = ()
    authority: bytes = b""
    """The encoded SOA record of an answer without records, or b""."""
    services: tuple[str, ...] = ()
    """The services that the answer depends on. A change to any of them invalidates the answer."""
    depends_on_all: bool = False
    """True if any catalog change invalidates the answer."""
    takes_one: bool = False
    """True if only one of the records may be sent.

    This applies to CNAME records, because a name can have only one CNAME (RFC 2181, section 10.1).
    """
    extras: tuple[bytes, ...] = ()
    """Additional records to include regardless of which items are sent."""
    is_ours: bool = True
    """True if the answer is authoritative. REFUSED and SERVFAIL answers are not."""
    is_cut: bool = False
    """True if the answer is incomplete, so the reply must set the TC flag."""
    considered: int = 0
    """The number of instances that were examined to build the answer."""

    @property
    def is_negative(self) -> bool:
        """True if the response code is NXDOMAIN."""
        return self.code == NXDOMAIN


class LargeAnswer(msgspec.Struct, frozen=True):
    """The answer for a large service, which the caller must build by running ``steps``."""

    services: tuple[str, ...]
    steps: Steps[ZoneAnswer]


class Zone:
    """The authoritative zone for a registry's domains."""

    def __init__(
        self,
        known: ZoneData,
        settings: DnsSettings,
        random: Callable[[], float],
        other_sites: Sequence[str] = (),
        on_hidden: Callable[[list[str]], None] = lambda _: None,
    ) -> None:
        """Create a zone. ``random`` must return numbers in the range [0, 1).

        ``on_hidden`` receives the services for which a query was refused, even if none exists.
        """
        self._on_hidden = on_hidden
        self._known = known
        self._random = random
        self._settings = settings
        self.names = Names(settings.domains, settings.datacenter, other_sites)
        self._has_sites = bool(other_sites)
        self.own_address: bytes | None = None
        """This server's packed IP address, or None if it is unknown."""

    def answer(
        self, question: Question, scope: DnsScope | None = None
    ) -> ZoneAnswer | LargeAnswer | None:
        """Answer a question, or return None if the name is outside the registry's domains."""
        meaning = self.names.meaning_of(question.labels)
        if isinstance(meaning, ForeignName):
            return None
        if question.rr_class not in (message.IN, message.CLASS_ANY):
            return ZoneAnswer(REFUSED, is_ours=False)

        answer = self._answer(question, meaning, scope)
        return self._servfail_if_incomplete(answer) if isinstance(answer, ZoneAnswer) else answer

    def _servfail_if_incomplete(self, answer: ZoneAnswer) -> ZoneAnswer:
        """Replace NXDOMAIN with SERVFAIL if this node may be missing the instances."""
        if not answer.is_negative:
            return answer
        if self.may_deny and not self._names_unreached_site(answer.services):
            return answer
        return ZoneAnswer(SERVFAIL, is_ours=False)

    def _names_unreached_site(self, names: tuple[str, ...]) -> bool:
        """Return True if the answer depends on a remote site that has not been copied yet."""
        if not self._has_sites:
            return False
        # A DNS name can have several meanings, and the first registered one decides the answer.
        registered = next((name for name in names if self._known.service(name)), None)
        if registered is not None:
            return self._known.awaits_site(registered)
        return any(map(self._known.awaits_site, names))

    @property
    def may_deny(self) -> bool:
        """True if this node's data is recent enough to answer NXDOMAIN."""
        return self._known.age_ms <= NEGATIVE_AGE_MS_MAX

    def _answer(
        self, question: Question, meaning: Meaning, scope: DnsScope | None
    ) -> ZoneAnswer | LargeAnswer | None:
        match meaning:
            case OfService(candidates):
                return self._service(question, candidates, scope)
            case OfNode(name):
                return self._node(question, name, scope)
            case OfAddress(address):
                items = self._addresses(question, {address: 1.0}, self._settings.ttl_s)
                return self._positive(question, items)
            case OfServer():
                own = {} if self.own_address is None else {self.own_address: 1.0}
                return self._positive(
                    question, self._addresses(question, own, self._settings.ttl_s)
                )
            case Apex():
                return self._apex(question)
            case Branch():
                return self._negative(question, NOERROR)
            case Reverse(address):
                return self._reverse(question, address, scope)
            case Unsupported():
                # NXDOMAIN would mean that the service has no instances.
                return ZoneAnswer(REFUSED, is_ours=False)
            case Nothing() | ForeignName():
                return self._negative(question, NXDOMAIN)

    # Services

    def _service(
        self, question: Question, candidates: tuple[Candidate, ...], scope: DnsScope | None
    ) -> ZoneAnswer | LargeAnswer:
        """Answer for the first candidate that is registered and that the client may see.

        The candidates are the services that the DNS name can mean, in order of preference.
        """
        hidden: list[str] = []
        if scope is not None:
            full = [_with_full_name(candidate, scope) for candidate in candidates]
            hidden = [
                candidate.service
                for candidate in full
                if self._known.hides(candidate.service, scope)
            ]
            candidates = tuple(candidate for candidate in full if candidate.service not in hidden)

        names = tuple(candidate.service for candidate in candidates)
        if self._known.awaits_providers(names):
            return ZoneAnswer(SERVFAIL, is_ours=False)

        for candidate in candidates:
            registered = self._known.service(candidate.service)
            if registered is not None:
                break
        else:  # No visible candidate is registered.
            if hidden:
                self._on_hidden(hidden)
                return ZoneAnswer(REFUSED, is_ours=False)
            return self._negative(question, NXDOMAIN, services=names)

        steps = self._instances(question, candidate, names)
        return LargeAnswer(names, steps) if len(registered) > LARGE else at_once(steps)

    def _instances(
        self, question: Question, candidate: Candidate, names: tuple[str, ...]
    ) -> Steps[ZoneAnswer]:
        """Build the answer from the instances that exist when the first step runs.

        ``names`` are all services that the DNS name can mean, on which the answer depends.
        """
        limit = SRV_RECORDS_MAX if question.kind == SRV else RECORDS_MAX
        tag = candidate.tag
        rule = self._known.routing(candidate.service)

        rows = self._known.rows(candidate.service)
        # If there are too many rows, ``sample_of`` takes the first ones. Rotate the list by a
        # random amount, so that it does not always take the same instances.
        start = int(self._random() * len(rows)) if len(rows) > SPLIT_RECORDS_MAX else 0
        rows = rows[start:] + rows[:start]

        records = yield from sample_of(rule, rows, tag, limit, SPLIT_RECORDS_MAX)
        if records:
            ttl_s = self._settings.ttl_of(records[0].instance.service)
            answer = yield from self._service_answer(question, records, rule, ttl_s)
        else:
            answer = self._negative(question, NXDOMAIN)

        answer = msgspec.structs.replace(answer, services=names, considered=len(rows))
        return self._servfail_if_incomplete(answer)

    def _service_answer(
        self, question: Question, records: list[Record], rule: RoutingRule | None, ttl_s: int
    ) -> Steps[ZoneAnswer]:
        # An offer is an instance's weight under the routing rule. Compute the offers from these
        # records alone, even if they are a sample, because the client will call no others.
        candidates = list(map(candidate_of, records))
        offers = yield from offers_for(rule, candidates)

        if question.kind == SRV:
            items = yield from self._srv_records(
                question, records, offers.rounded(candidates), ttl_s
            )
            return self._positive(question, items)

        shares: dict[bytes, float] = {}
        aliases: dict[bytes, float] = {}
        for record, candidate in zip(records, candidates, strict=True):
            yield
            host = read_host(record.instance.host)
            share = offers[candidate].weight or _share(record)
            if isinstance(host, bytes):
                shares[host] = shares.get(host, 0) + share
            elif host is not None:
                name = write_name(host)
                aliases[name] = aliases.get(name, 0) + share

        if shares:
            return self._positive(question, self._addresses(question, shares, ttl_s))

        # No instance has an IP address, so offer their host names as aliases.
        if question.kind not in (A, message.AAAA, CNAME, ANY):
            aliases = {}
        items = tuple(
            DnsRecord(write_record(TO_QUESTION, CNAME, ttl_s, name), weight=share)
            for name, share in aliases.items()
        )
        return self._positive(question, items, takes_one=True)

    def _srv_records(
        self, question: Question, records: list[Record], offers: Iterable[Offer], ttl_s: int
    ) -> Steps[tuple[DnsRecord, ...]]:
        """Build an SRV record for each instance, with its address as an additional record."""
        domain_labels = self.names.below(question.labels)
        domain = write_name(question.labels[-domain_labels:])
        to_domain = _pointer_to(question.offset_of(domain_labels))
        own_scale = _scale_of(records)

        items: list[DnsRecord] = []
        for record, offer in zip(records, offers, strict=True):
            yield
            host = read_host(record.instance.host)
            if host is None or not offer.is_listed:
                continue

            if isinstance(host, bytes):
                label = hex_label(host)
                head = b"%c%b\x04addr" % (len(label), label)  # "HEX.addr", in wire format.
                kind = _kind_of(host)
                target = head + domain
                extra = write_record(head + to_domain, kind, ttl_s, host)
            else:
                target = write_name(host)
                extra = b""

            share: float
            scale: float
            if offer.weight:  # This weight replaces the instance's own.
                share = offer.weight
                scale = _COARSE
            else:
                share = _share(record)
                scale = own_scale
            weight = min(max(round(share * scale), 1), WEIGHT_MAX)

            srv = write_srv(TO_QUESTION, ttl_s, PRIORITY, weight, record.instance.port, target)
            items.append(DnsRecord(srv, extra, share))
        return tuple(items)

    # Helpers for all kinds of names

    def _addresses(
        self, question: Question, shares: Mapping[bytes, float], ttl_s: int
    ) -> tuple[DnsRecord, ...]:
        """Return a record for each packed address of the family that the question asks for."""
        items: list[DnsRecord] = []
        for address, share in shares.items():
            kind = _kind_of(address)
            if question.kind in (kind, ANY):
                items.append(
                    DnsRecord(write_record(TO_QUESTION, kind, ttl_s, address), weight=share)
                )
        return tuple(items)

    def _positive(
        self,
        question: Question,
        items: tuple[DnsRecord, ...],
        *,
        depends_on_all: bool = False,
        takes_one: bool = False,
    ) -> ZoneAnswer:
        """Return an answer with these records, or NOERROR with the SOA if there are none."""
        if not items:
            return self._negative(question, NOERROR, depends_on_all=depends_on_all)
        return ZoneAnswer(NOERROR, items, depends_on_all=depends_on_all, takes_one=takes_one)

    def _negative(
        self,
        question: Question,
        code: int,
        *,
        services: tuple[str, ...] = (),
        depends_on_all: bool = False,
    ) -> ZoneAnswer:
        """Return an answer without records. ``code`` is NXDOMAIN, or NOERROR if the name exists."""
        domain_labels = self.names.below(question.labels)
        if not domain_labels:  # Reverse lookup names are outside the zone, so omit the SOA record.
            return ZoneAnswer(code, services=services, depends_on_all=depends_on_all)

        owner = _pointer_to(question.offset_of(domain_labels))
        return ZoneAnswer(
            code,
            authority=self._soa(owner),
            services=services,
            depends_on_all=depends_on_all,
        )

    def _apex(self, question: Question) -> ZoneAnswer:
        """Answer a query for the domain itself, which has an SOA and an NS record."""
        items: tuple[DnsRecord, ...] = ()
        name_server = b"\x02ns" + TO_QUESTION  # "ns.DOMAIN", in wire format.
        ttl_s = self._settings.ttl_s

        if question.kind in (SOA, ANY):
            items += (DnsRecord(self._soa(TO_QUESTION)),)
        if question.kind in (NS, ANY):
            glue = b""
            if self.own_address is not None:
                kind = _kind_of(self.own_address)
                glue = write_record(name_server, kind, ttl_s, self.own_address)
            items += (DnsRecord(write_record(TO_QUESTION, NS, ttl_s, name_server), glue),)

        return self._positive(question, items, depends_on_all=True)

    def _soa(self, owner: bytes) -> bytes:
        """Encode the SOA record.

        The serial number is the catalog revision modulo 2**32. RFC 1982 allows serial numbers to
        wrap around.
        """
        ttl_s = self._settings.ttl_s
        serial = self._known.revision & 0xFFFFFFFF
        numbers = (serial, _REFRESH_S, _RETRY_S, _EXPIRE_S, ttl_s)
        return write_soa(owner, ttl_s, b"\x02ns" + owner, b"\x0ahostmaster" + owner, numbers)

    def _node(self, question: Question, name: str, scope: DnsScope | None) -> ZoneAnswer:
        hosts = map(read_host, self._known.hosts_of_node(name, scope))
        shares = {host: 1.0 for host in hosts if isinstance(host, bytes)}
        if not shares:
            return self._negative(question, NXDOMAIN, depends_on_all=True)

        ttl_s = self._settings.ttl_s
        items = self._addresses(question, shares, ttl_s)
        texts = [
            write_record(TO_QUESTION, TXT, ttl_s, write_texts(f"{key}={value}".encode()))
            for key, value in self._known.meta_of_node(name, scope).items()
        ]

        # The metadata is part of the answer if it was asked for, and otherwise additional records.
        if question.kind in (TXT, ANY):
            items += tuple(map(DnsRecord, texts))
            texts = []

        answer = self._positive(question, items, depends_on_all=True)
        return msgspec.structs.replace(answer, extras=tuple(texts)) if items else answer

    def _service_names_at(self, address: bytes, scope: DnsScope | None) -> list[bytes]:
        """Return the encoded names of the services at an address that the client can look up."""
        names: list[bytes] = []
        for service in self._known.services_at(address):
            if self._known.hides(service, scope):
                continue
            if scope is not None and full_name(service, scope.namespace) != service:
                continue

            name = dotted_name(service) if "/" in service else f"{service}.service"
            names.append(self.names.written(name))
        return names

    def _reverse(
        self, question: Question, address: bytes, scope: DnsScope | None
    ) -> ZoneAnswer | None:
        """Answer a reverse lookup with node names, falling back to service names.

        Return None if the address is unknown, so that the query can be forwarded.
        """
        nodes = self._known.nodes_at(address, scope)
        if nodes:
            names = [self.names.written(f"{node}.node") for node in nodes]
        else:
            names = self._service_names_at(address, scope)
        if not any(names):  # A name that is not valid in DNS is b"".
            return None

        items: tuple[DnsRecord, ...] = ()
        if question.kind in (PTR, ANY):
            items = tuple(
                DnsRecord(write_record(TO_QUESTION, PTR, self._settings.ttl_s, name))
                for name in names
                if name
            )
        return self._positive(question, items, depends_on_all=True)


def _pointer_to(offset: int) -> bytes:
    """Encode a compression pointer to an offset in the message."""
    return bytes((message.POINTER | (offset >> 8), offset & 0xFF))


def _kind_of(address: bytes) -> int:
    return A if len(address) == 4 else message.AAAA


def _with_full_name(candidate: Candidate, scope: DnsScope) -> Candidate:
    if candidate.service == OWN_SERVICE:
        return candidate
    return Candidate(full_name(candidate.service, scope.namespace), candidate.tag)


def _share(record: Record) -> float:
    """Return an instance's own weight as Consul shows it.

    The default weight is 1. An instance in the warning state has a weight of at most 1.
    """
    weight = record.instance.weight
    weight = 1.0 if weight is None else weight
    return min(weight, 1.0) if record.health == "warning" else weight


def _scale_of(records: Iterable[Record]) -> float:
    """Return the factor that scales instance weights to SRV weights, preserving their ratios.

    SRV weights are integers, and HAProxy reduces them to 256 levels (``ha_weight`` in
    ``resolvers.c``).
    """
    shares = {float(_share(record)) for record in records}
    heaviest = max(shares)
    if len(shares) == 1:
        return 1
    if heaviest <= _COARSE_MAX and all(share.is_integer() for share in shares):
        return _COARSE
    return _COARSE * _COARSE_MAX / heaviest
