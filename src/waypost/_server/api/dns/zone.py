"""Look up the DNS records for a question in the catalog.

A service name exists only while it has a usable instance. If all instances are critical, starting
or draining, or there are none, the result is NXDOMAIN. If no instance has an address of the
requested family, the result is NOERROR without answers. Both include the SOA record, whose TTL
controls negative caching (RFC 2308). A name above one that the client can look up never gets
NXDOMAIN, because that would deny the names below it too (RFC 8020).

A node that has been out of contact with the cluster for ``NEGATIVE_AGE_MS_MAX`` returns SERVFAIL
instead of NXDOMAIN, so that resolvers try the next server. It keeps serving positive answers
regardless of their age, because stale instances are more useful than no answer.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from waypost._base.protocol.calls.service_hosts import Candidate
from waypost._base.protocol.routing.offers import candidate_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.api.dns import message
from waypost._server.api.dns.answers import MANY, DnsRecord, LargeAnswer, ZoneAnswer
from waypost._server.api.dns.message import (
    ANY,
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
    Question,
    write_name,
    write_record,
    write_soa,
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
    read_host,
)
from waypost._server.api.dns.records import (
    address_kind,
    address_records,
    alias_records,
    pointer_to,
    shares_by_host,
    srv_records,
)
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.namespaces import DnsScope, full_name
from waypost._server.registry.reads.offers import offers_for, sample_of
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.runtime.chunking import Steps, at_once
from waypost.model import Record, dotted_name, is_resolvable

# The maximum age of this node's data for which the node may still answer NXDOMAIN. With older data,
# the node answers SERVFAIL instead. The limit is longer than a leader election, so that an election
# does not cause SERVFAIL answers.
NEGATIVE_AGE_MS_MAX: Final = 10_000

# The maximum number of records per answer. More records could never fit. A TCP message holds at
# most 65,535 bytes, and the smallest address record takes 16 bytes.
RECORDS_MAX: Final = 4_096

# The maximum number of SRV records per answer. More would not fit in a 64 KiB DNS message.
SRV_RECORDS_MAX: Final = 2_048

# The instance count above which an answer is built in steps, because it takes over 10 ms.
LARGE: Final = 1_000

# The approximate maximum number of records per answer if a rule splits calls among versions. SRV
# weights only give the right proportions if the client receives all records of the answer. This
# many records fit in a TCP message.
SPLIT_RECORDS_MAX: Final = 1_000

# A reply to `NAME.pick` has one record, so only the size of an agent's copy limits the choice.
_PICK_RECORDS_MAX: Final = 10_000

# Zone transfers are not supported, so the three SOA timers simply match Consul's defaults.
_REFRESH_S: Final = 3600
_RETRY_S: Final = 600
_EXPIRE_S: Final = 86_400

_REFUSAL: Final = ZoneAnswer(REFUSED, is_ours=False)
_FAILURE: Final = ZoneAnswer(SERVFAIL, is_ours=False)


class ZoneData(Protocol):
    """The catalog data that the zone reads. ``CatalogView`` implements it."""

    @property
    def revision(self) -> int: ...

    @property
    def age_ms(self) -> int:
        """An upper bound on how stale this node's data is, in milliseconds."""
        ...

    def service(self, name: str) -> Mapping[str, Record] | None:
        """Return a service's instances by id, or None if it has none."""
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

    def has_service_below(self, name: str, scope: DnsScope | None) -> bool:
        """Return True if the client may see a service such as "eu.NAME"."""
        ...

    def has_node_below(self, name: str, scope: DnsScope | None) -> bool:
        """Return True if the client may see a node such as "web-1.NAME"."""
        ...

    def service_revision(self, name: str) -> int | None:
        """Return the revision of a service's latest change, or None if it has no instances."""
        ...

    def hosts_of_node(self, name: str, scope: DnsScope | None) -> list[str]: ...

    def meta_of_node(self, name: str, scope: DnsScope | None) -> Mapping[str, str]: ...

    def nodes_at(self, address: bytes, scope: DnsScope | None) -> list[str]:
        """Return the names of the machines and cluster members that have this address."""
        ...

    def services_at(self, address: bytes) -> list[str]:
        """Return the names of the services that have a usable instance at this address."""
        ...


class Zone:
    """The authoritative zone for a registry's domains."""

    def __init__(
        self,
        catalog: ZoneData,
        settings: DnsSettings,
        random: Callable[[], float],
        other_sites: Sequence[str] = (),
        on_hidden: Callable[[list[str]], None] = lambda _: None,
    ) -> None:
        """Create a zone. ``random`` must return numbers in the range [0, 1).

        ``on_hidden`` receives the services for which a query was refused, even if none exists.
        """
        self._on_hidden = on_hidden
        self._catalog = catalog
        self._random = random
        self._settings = settings
        self.names = Names(settings.domains, settings.datacenter, other_sites)
        self._has_sites = bool(other_sites)

        # This server's packed IP address, or None if it is unknown.
        self.own_address: bytes | None = None

    def answer(
        self, question: Question, scope: DnsScope | None = None
    ) -> ZoneAnswer | LargeAnswer | None:
        """Answer a question, or return None if the name is outside the registry's domains."""
        meaning = self.names.meaning_of(question.labels)
        if isinstance(meaning, ForeignName):
            return None
        if question.rr_class not in (message.IN, message.CLASS_ANY):
            return _REFUSAL

        answer = self._answer(question, meaning, scope)
        if isinstance(answer, ZoneAnswer):
            return self._servfail_if_incomplete(answer)
        return answer

    def services_of(self, question: Question, scope: DnsScope) -> list[str]:
        """Return the full names of the services that a question can mean."""
        meaning = self.names.meaning_of(question.labels)
        if not isinstance(meaning, OfService):
            return []
        return [_with_full_name(candidate, scope).service for candidate in meaning.candidates]

    def _servfail_if_incomplete(self, answer: ZoneAnswer) -> ZoneAnswer:
        """Replace NXDOMAIN with SERVFAIL if this node may be missing the instances."""
        if not answer.is_negative:
            return answer
        if self.may_deny and not self._names_unreached_site(answer.services):
            return answer
        return _FAILURE

    def _names_unreached_site(self, names: tuple[str, ...]) -> bool:
        """Return True if the answer depends on a remote site that has not been copied yet."""
        if not self._has_sites:
            return False
        # A DNS name can have several meanings, and the first registered one decides the answer.
        registered = next((name for name in names if self._catalog.service(name)), None)
        if registered is not None:
            return self._catalog.awaits_site(registered)
        return any(map(self._catalog.awaits_site, names))

    @property
    def may_deny(self) -> bool:
        """True if this node's data is recent enough to answer NXDOMAIN."""
        return self._catalog.age_ms <= NEGATIVE_AGE_MS_MAX

    def _answer(
        self, question: Question, meaning: Meaning, scope: DnsScope | None
    ) -> ZoneAnswer | LargeAnswer | None:
        match meaning:
            case OfService():
                return self._service(question, meaning, scope)
            case OfNode(name):
                return self._node(question, name, scope)
            case OfAddress(address):
                items = address_records(question, {address: 1.0}, self._settings.ttl_s)
                return self._positive(question, items)
            case OfServer():
                own = {} if self.own_address is None else {self.own_address: 1.0}
                return self._positive(
                    question, address_records(question, own, self._settings.ttl_s)
                )
            case Apex():
                return self._apex(question)
            case Branch():
                return self._negative(question, NOERROR)
            case Reverse(address):
                return self._reverse(question, address, scope)
            case Unsupported():
                # NXDOMAIN would mean that the service has no instances.
                return _REFUSAL
            case Nothing() | ForeignName():
                return self._negative(question, NXDOMAIN)

    # Services

    def _service(
        self, question: Question, meaning: OfService, scope: DnsScope | None
    ) -> ZoneAnswer | LargeAnswer:
        """Answer for the first candidate that is registered and that the client may see.

        The candidates are the services that the DNS name can mean, in order of preference.
        """
        candidates = meaning.candidates
        picks = meaning.picks
        hidden: list[str] = []
        if scope is not None:
            candidates, hidden = self._split_by_visibility(candidates, scope)
            picks, hidden_picks = self._split_by_visibility(picks, scope)
            if picks and not hidden_picks:
                hidden = []  # A grant for "orders" must suffice, without one for "orders.pick".

        names = tuple(candidate.service for candidate in candidates)
        if self._catalog.awaits_providers(names):
            return _FAILURE

        for candidate in candidates:
            registered = self._catalog.service(candidate.service)
            if registered is not None:
                break
        else:  # No visible candidate is registered.
            if self._is_above_a_service(meaning, scope):
                services = () if meaning.is_branch else names
                return self._negative(question, NOERROR, services=services, depends_on_all=True)
            if hidden:
                self._on_hidden(hidden)
                return _REFUSAL
            return self._negative(question, NXDOMAIN, services=names, depends_on_all=True)

        is_pick = candidate in picks
        steps = self._instances(question, meaning, candidate, names, scope, is_pick=is_pick)
        return LargeAnswer(names, steps) if len(registered) > LARGE else at_once(steps)

    def _is_above_a_service(self, meaning: OfService, scope: DnsScope | None) -> bool:
        """Return True if a name is the end of a longer one. Hidden services do not count."""
        if meaning.is_branch:
            return True
        ends = list(meaning.ends)
        if scope is not None:
            ends = [_with_full_name(each, scope) for each in ends]
        return any(self._catalog.has_service_below(each.service, scope) for each in ends)

    def _split_by_visibility(
        self, candidates: tuple[Candidate, ...], scope: DnsScope
    ) -> tuple[tuple[Candidate, ...], list[str]]:
        """Add the client's namespace, and return the visible candidates and the hidden services."""
        full = [_with_full_name(candidate, scope) for candidate in candidates]
        services = [candidate.service for candidate in full]
        hidden = [service for service in services if self._catalog.hides(service, scope)]
        visible = tuple(candidate for candidate in full if candidate.service not in hidden)
        return visible, hidden

    def _instances(
        self,
        question: Question,
        meaning: OfService,
        candidate: Candidate,
        names: tuple[str, ...],
        scope: DnsScope | None,
        *,
        is_pick: bool,
    ) -> Steps[ZoneAnswer]:
        """Build the answer from the instances that exist when the first step runs.

        ``names`` are all services that the DNS name can mean, on which the answer depends.
        """
        limit = SRV_RECORDS_MAX if question.kind == SRV else RECORDS_MAX
        shared_limit = SPLIT_RECORDS_MAX
        if is_pick:
            limit = _PICK_RECORDS_MAX
            shared_limit = _PICK_RECORDS_MAX
        rule = self._catalog.routing(candidate.service)

        rows = self._catalog.rows(candidate.service)
        # If there are too many rows, ``sample_of`` takes the first ones. Rotate the list by a
        # random amount, so that it does not always take the same instances.
        start = int(self._random() * len(rows)) if len(rows) > shared_limit else 0
        rows = rows[start:] + rows[:start]

        records = yield from sample_of(rule, rows, candidate.tag, limit, shared_limit)
        if records:
            ttl_s = self._settings.ttl_of(records[0].instance.service)
            answer = yield from self._service_answer(
                question, records, rule, ttl_s, is_pick=is_pick
            )
        else:
            is_branch = self._is_above_a_service(meaning, scope)
            if candidate.tag and not is_branch:
                is_branch = yield from _has_tag_below(rows, candidate.tag)
            # Another service can appear below the name, but a large answer is too costly to
            # rebuild after every change.
            code = NOERROR if is_branch else NXDOMAIN
            answer = self._negative(question, code, depends_on_all=len(rows) <= MANY)

        answer = msgspec.structs.replace(answer, services=names, considered=len(rows))
        return self._servfail_if_incomplete(answer)

    def _service_answer(
        self,
        question: Question,
        records: list[Record],
        rule: RoutingRule | None,
        ttl_s: int,
        *,
        is_pick: bool,
    ) -> Steps[ZoneAnswer]:
        """Build the answer from the instances that were selected."""
        # An offer is an instance's weight under the routing rule. Compute the offers from these
        # records alone, even if they are a sample, because the client will call no others.
        routable = list(map(candidate_of, records))
        offers = yield from offers_for(rule, routable)

        if question.kind == SRV:
            domain_label_count = self.names.count_domain_labels(question.labels)
            # Only a list needs whole weights, whose rounding would distort a small share.
            weighted = map(offers.__getitem__, routable) if is_pick else offers.rounded(routable)
            items = yield from srv_records(question, domain_label_count, records, weighted, ttl_s)
            return self._positive(question, items, takes_one=is_pick)

        by_address, by_name = yield from shares_by_host(records, routable, offers)
        if by_address:
            items = address_records(question, by_address, ttl_s)
            return self._positive(question, items, takes_one=is_pick)

        # No instance has an IP address, so offer their host names as aliases.
        return self._positive(question, alias_records(question, by_name, ttl_s), takes_one=True)

    # Helpers for all kinds of names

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
        domain_label_count = self.names.count_domain_labels(question.labels)
        if not domain_label_count:
            # Reverse lookup names are outside the zone, so omit the SOA record.
            return ZoneAnswer(code, services=services, depends_on_all=depends_on_all)

        domain = pointer_to(question.offset_of(domain_label_count))
        return ZoneAnswer(
            code,
            authority=self._soa(domain),
            services=services,
            depends_on_all=depends_on_all,
        )

    # The domain itself, machines and reverse lookups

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
                kind = address_kind(self.own_address)
                glue = write_record(name_server, kind, ttl_s, self.own_address)
            items += (DnsRecord(write_record(TO_QUESTION, NS, ttl_s, name_server), glue),)

        return self._positive(question, items, depends_on_all=True)

    def _soa(self, domain: bytes) -> bytes:
        """Encode the SOA record, whose serial number may wrap around (RFC 1982)."""
        ttl_s = self._settings.ttl_s
        serial = self._catalog.revision & 0xFFFFFFFF
        numbers = (serial, _REFRESH_S, _RETRY_S, _EXPIRE_S, ttl_s)
        return write_soa(domain, ttl_s, b"\x02ns" + domain, b"\x0ahostmaster" + domain, numbers)

    def _node(self, question: Question, name: str, scope: DnsScope | None) -> ZoneAnswer:
        """Answer with a machine's addresses, and with its metadata as TXT records."""
        hosts = list(map(read_host, self._catalog.hosts_of_node(name, scope)))
        shares = {host: 1.0 for host in hosts if isinstance(host, bytes)}
        ttl_s = self._settings.ttl_s
        if not shares:
            by_name = {write_name(host): 1.0 for host in hosts if isinstance(host, tuple)}
            if not by_name and not self._catalog.has_node_below(name, scope):
                return self._negative(question, NXDOMAIN, depends_on_all=True)
            aliases = alias_records(question, by_name, ttl_s)
            return self._positive(question, aliases, depends_on_all=True, takes_one=True)

        items = address_records(question, shares, ttl_s)
        texts = [
            write_record(TO_QUESTION, TXT, ttl_s, write_texts(f"{key}={value}".encode()))
            for key, value in self._catalog.meta_of_node(name, scope).items()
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
        for service in self._catalog.services_at(address):
            if self._catalog.hides(service, scope):
                continue
            if scope is not None and full_name(service, scope.namespace) != service:
                continue  # For this client, the name would mean a service in its own namespace.

            name = dotted_name(service) if "/" in service else f"{service}.service"
            names.append(self.names.written(name))
        return names

    def _reverse(
        self, question: Question, address: bytes, scope: DnsScope | None
    ) -> ZoneAnswer | None:
        """Answer a reverse lookup with node names, falling back to service names.

        Return None if the address is unknown, so that the query can be forwarded.
        """
        nodes = self._catalog.nodes_at(address, scope)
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


def _has_tag_below(rows: list[Row], tag: str) -> Steps[bool]:
    """Return True if a usable instance has a tag such as "v1.TAG"."""
    end = f".{tag}"
    for row in rows:
        yield
        record = unpack(row)
        if is_resolvable(record) and any(t.lower().endswith(end) for t in record.instance.tags):
            return True
    return False


def _with_full_name(candidate: Candidate, scope: DnsScope) -> Candidate:
    if candidate.service == OWN_SERVICE:
        return candidate
    return Candidate(full_name(candidate.service, scope.namespace), candidate.tag)
