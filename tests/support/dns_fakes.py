"""A DNS zone backed by a fake catalog. Replies are parsed by an independent DNS library."""

import random
from collections.abc import Mapping
from typing import Any

from dnslib import EDNS0, RCODE, DNSRecord

from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.api.dns.message import Question
from waypost._server.api.dns.replies import Alias, LargeQuery, Replies
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.api.dns.zone import Zone
from waypost._server.catalog.rows import Row, pack
from waypost._server.runtime.chunking import at_once
from waypost.model import Health, Instance, Record


def instance(service: str, instance_id: str, host: str = "10.0.0.1", **fields: Any) -> Instance:
    return Instance(service, instance_id, host, fields.pop("port", 80), **fields)


class FakeCatalog:
    """The part of a catalog that the DNS zone reads, which tests fill directly."""

    def __init__(self) -> None:
        self.revision = 1
        self.age_ms = 0
        self.services: dict[str, dict[str, Record]] = {}
        self.revisions: dict[str, int] = {}
        self.rules: dict[str, RoutingRule] = {}
        self.nodes: dict[str, list[str]] = {}
        self.meta: dict[str, dict[str, str]] = {}
        self.addresses: dict[bytes, list[str]] = {}
        self.machines: dict[bytes, list[str]] = {}

    def put(self, instance: Instance, health: Health = "passing", *, suspect: bool = False) -> None:
        self.revision += 1
        self.revisions[instance.service] = self.revision
        record = Record(instance, health, 0, "", suspect, "", self.revision)
        self.services.setdefault(instance.service, {})[instance.id] = record

    def drop(self, service: str, instance_id: str) -> None:
        self.revision += 1
        self.revisions[service] = self.revision
        del self.services[service][instance_id]
        if not self.services[service]:
            del self.services[service]
            del self.revisions[service]

    def find(self, name: str, instance_id: str) -> Record | None:
        return (self.service(name) or {}).get(instance_id)

    def service(self, name: str) -> Mapping[str, Record] | None:
        return self.services.get(name)

    def rows(self, name: str) -> list[Row]:
        return list(map(pack, self.services[name].values()))

    def routing(self, name: str) -> RoutingRule | None:
        return self.rules.get(name)

    def awaits_providers(self, names: tuple[str, ...]) -> bool:
        return False

    def hides(self, name: str, scope: object) -> bool:
        return False

    def has_service_below(self, name: str, scope: object) -> bool:
        return any(each.endswith(f".{name}") for each in self.services)

    def has_node_below(self, name: str, scope: object) -> bool:
        return any(each.endswith(f".{name}") for each in self.nodes)

    def service_revision(self, name: str) -> int | None:
        return self.revisions.get(name)

    def hosts_of_node(self, name: str, scope: object) -> list[str]:
        return self.nodes.get(name, [])

    def meta_of_node(self, name: str, scope: object) -> Mapping[str, str]:
        return self.meta.get(name, {})

    def nodes_at(self, address: bytes, scope: object) -> list[str]:
        return self.machines.get(address, [])

    def services_at(self, address: bytes) -> list[str]:
        return self.addresses.get(address, [])


class DnsApi:
    """The DNS API without its sockets."""

    def __init__(self, settings: DnsSettings | None = None, seed: int = 1) -> None:
        self.catalog = FakeCatalog()
        self.now_s = 0.0
        random_fraction = random.Random(seed).random
        self.zone = Zone(self.catalog, settings or DnsSettings(), random_fraction)
        self.zone.own_address = b"\x7f\x00\x00\x01"
        self.replies = Replies(self.catalog, self.zone, random_fraction, lambda: self.now_s)

    def query(
        self, name: str, kind: str = "A", *, over_tcp: bool = False, edns: int = 0
    ) -> DNSRecord:
        query = DNSRecord.question(name, kind)
        if edns:
            query.add_ar(EDNS0(udp_len=edns))
        data = self.send(bytes(query.pack()), over_tcp=over_tcp)
        assert data is not None
        reply = DNSRecord.parse(data)
        assert reply.header.id == query.header.id
        return reply

    def send(self, data: bytes, *, over_tcp: bool = False) -> bytes | None:
        reply = self.replies.reply(data, over_tcp)
        if isinstance(reply, LargeQuery):
            reply = self.replies.finish_large_query(
                reply, at_once(self.replies.look_up_large(reply))
            )
        if isinstance(reply, Alias):
            return self.replies.finish_alias(data, reply, (), over_tcp=over_tcp)
        return self.replies.refuse(data, reply) if isinstance(reply, Question) else reply


def answer_texts(reply: DNSRecord) -> list[str]:
    """Return the sorted data of the answer records."""
    return sorted(str(record.rdata) for record in reply.rr)


def code(reply: DNSRecord) -> str:
    return str(RCODE[reply.header.rcode])


def with_instances(count: int) -> DnsApi:
    """Return an API whose service "web" has ``count`` instances."""
    api = DnsApi()
    for at in range(count):
        api.catalog.put(instance("web", f"i{at:04}", f"10.0.{at >> 8}.{at & 255}", port=1000 + at))
    return api
