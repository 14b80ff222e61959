"""Every member of the read interface hides the services and keys that a principal may not see."""

import ast
import gc
import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tests.support.paths import ROOT
from waypost._base.extensions import apis
from waypost._base.protocol.access.identities import Grants, Identity
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native.commands import (
    Apply,
    Deregister,
    FireEvent,
    OpenLockSession,
    PutKey,
)
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.native.wire import Resolve
from waypost._server.api.dns.catalog_view import CatalogView
from waypost._server.catalog.rows import Records
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.startup import open_node
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import OperatorPrincipal
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.reads import catalog_reader
from waypost._server.registry.reads.watcher import ChangeBatch, WatchOptions
from waypost._server.registry.sites.all_sites import MergedCatalog, Sites
from waypost._server.registry.sites.site import Site
from waypost._server.registry.views.filtered import FilteredView
from waypost._server.registry.views.filtered_catalog import FilteredCatalog
from waypost._server.registry.views.interface import ReadView
from waypost._server.registry.views.unfiltered import LocalView, MergedView, SiteView
from waypost._server.transport.dialer import Dialer
from waypost._server.wiring import build_features
from waypost.errors import Denied
from waypost.model import AT_SITE, PLAIN_QUERY, Instance, Record

SECRET = "secret"
"""The name of the hidden service, its node, its check, a key, a lock session and an event."""
AT_B = f"{SECRET}{AT_SITE}b"
RECORD = Record(Instance(SECRET, "i", "127.0.0.1", 1, node=SECRET), "passing", 0, "", False, "", 0)


class Recorder:
    """A watch reader that records everything it receives."""

    is_slow = False

    def __init__(self) -> None:
        self.received: list[object] = []

    def send_snapshot(self, revision: int, records: Records) -> None:
        self.received += records.rows()

    def send_changes(self, batch: ChangeBatch) -> None:
        self.received += batch.changes

    def send_bookmark(self, revision: int) -> None:
        pass


def watched(view: ReadView, service: str, only: tuple[str, ...] = ()) -> list[object]:
    recorder = Recorder()
    view.end_watch(view.begin_watch(service, recorder, 0, WatchOptions(only=only)))
    return recorder.received


REFUSED: dict[str, Callable[[ReadView], object]] = {
    "summary": lambda v: v.summary(SECRET),
    "select_rows": lambda v: v.select_rows(SECRET, PLAIN_QUERY),
    "summarize": lambda v: v.summarize(SECRET),
    "resolve": lambda v: v.resolve(Resolve(SECRET)),
    "resolve_encoded": lambda v: v.resolve_encoded(Resolve(SECRET)),
    "record": lambda v: v.record(SECRET, "i"),
    "begin_watch": lambda v: watched(v, SECRET),
    "listen": lambda v: v.listen(SECRET, Recorder()),
    "locate": lambda v: v.locate(AT_B),
    "missing_sites": lambda v: v.missing_sites(SECRET),
    "require_sites": lambda v: v.require_sites(SECRET),
    "require_sites_for": lambda v: v.require_sites_for(Resolve(SECRET)),
    "checksum": lambda v: v.checksum(SECRET),
    "age_ms_of": lambda v: v.age_ms_of(SECRET),
    "catch_up": lambda v: v.catch_up(SECRET),
    "at_site": lambda v: v.at_site("b").record(SECRET, "i"),
    "across_sites": lambda v: v.across_sites(frozenset("b")).record(AT_B, "i"),
    "catalog.service": lambda v: v.catalog.service(SECRET),
    "catalog.find": lambda v: v.catalog.find(SECRET, "i"),
    "catalog.service_revision": lambda v: v.catalog.service_revision(SECRET),
    "catalog.records": lambda v: v.catalog.records(SECRET),
    "catalog.rows": lambda v: v.catalog.rows(SECRET),
    "catalog.routing": lambda v: v.catalog.routing(SECRET),
    "catalog.call_settings": lambda v: v.catalog.call_settings(SECRET),
    "catalog.may_have_changed": lambda v: v.catalog.may_have_changed(SECRET, 0),
    "catalog.granted_as": lambda v: v.catalog.granted_as(SECRET),
    "catalog.declared": lambda v: v.catalog.declared(RECORD),
    "catalog.ttl_ms_of": lambda v: v.catalog.ttl_ms_of(RECORD),
    "checks.own": lambda v: v.catalog.checks.own((SECRET, "i")),
    "keys.find": lambda v: v.catalog.keys.find(f"/{SECRET}"),
}
"""Members that raise ``Denied`` for a hidden name."""

OMITTED: dict[str, Callable[[ReadView], object]] = {
    "services": lambda v: v.services(),
    "list_from": lambda v: v.list_from(),
    "begin_watch": lambda v: watched(v, "") + watched(v, "", (SECRET, "web")),
    "is_local": lambda v: v.is_local(AT_B) or SECRET,
    "catalog.shows": lambda v: v.catalog.shows(SECRET) and SECRET,
    "catalog.shows_registered_nodes": lambda v: v.catalog.shows_registered_nodes() and SECRET,
    "catalog.shows_check_results": lambda v: v.catalog.shows_check_results(SECRET) and SECRET,
    "catalog.shows_checks": lambda v: v.catalog.shows_checks(SECRET) and SECRET,
    "catalog.service_names": lambda v: v.catalog.service_names(),
    "catalog.check_on": lambda v: v.catalog.check_on(SECRET, SECRET),
    "catalog.events": lambda v: v.catalog.events.latest,
    "nodes.entries": lambda v: v.catalog.nodes.entries,
    "nodes.names": lambda v: v.catalog.nodes.names(),
    "nodes.spellings": lambda v: v.catalog.nodes.spellings(SECRET),
    "nodes.has_any": lambda v: v.catalog.nodes.has_any(SECRET) and SECRET,
    "nodes.each_on": lambda v: v.catalog.nodes.each_on(SECRET),
    "nodes.with_id": lambda v: v.catalog.nodes.with_id(SECRET, "i"),
    "checks.nodes": lambda v: v.catalog.checks.nodes,
    "checks.revision_of": lambda v: v.catalog.checks.revision_of(SECRET) and SECRET,
    "checks.of_node": lambda v: [state.output for state in v.catalog.checks.of_node(SECRET)],
    "keys.under": lambda v: v.catalog.keys.under(""),
    "keys.chunks_under": lambda v: [p for chunk in v.catalog.keys.chunks_under("") for p in chunk],
    "lock_sessions.all": lambda v: v.catalog.lock_sessions.all(),
    "history.at_or_after": lambda v: v.catalog.history.at_or_after(v.catalog.now_ms),
}
"""Members whose result omits hidden entries."""

TESTED_SEPARATELY = {
    "on_checks",
    "on_removal",
    "on_site_change",
    "lock_sessions.find",
    "awaits_providers",
    "require_providers",
}
TABLES = {
    "catalog": catalog_reader.CatalogReader,
    "services": catalog_reader.ServiceCounts,
    "nodes": catalog_reader.NodeReader,
    "checks": catalog_reader.CheckReader,
    "keys": catalog_reader.KeyReader,
    "lock_sessions": catalog_reader.LockSessionReader,
    "history": catalog_reader.HistoryReader,
}
SAME_FOR_ALL = {
    *("name", "leader", "source", "revision", "age_ms", "servers", "site_names", "admit"),
    *("barrier", "require_fresh", "make_fresh", "has_reached", "key_waits"),
    *("end_watch", "confirm_watch", "resume_watch"),
    *("catalog.now_ms", "catalog.spans_sites", "services.instance_count"),
    *("keys.revision_under", "keys.has_changed_under", "keys.nearest"),
    *("nodes.rank", "restore", "catalog.rules_revision"),
    *(f"{table}.revision" for table in TABLES if table != "services"),
}
"""Members that return no stored entry. Adding one here needs a security review."""


@asynccontextmanager
async def registry_with_secrets() -> AsyncIterator[tuple[Features, ReadView]]:
    """Yield a registry of two sites, and the view of a principal that may only resolve ``web``."""

    async def caught_up() -> None:
        pass

    node = await open_node(NodeConfig(), on_fatal=print)
    other = Site("b", "", caught_up)
    other.cluster = "b"
    other.update(1, {SECRET: {"i": other.row_of(RECORD)}}, {})
    registry = NodeRegistry(node, sites=Sites(node, "a", [other]))
    features = build_features(registry, Dialer(), None)
    try:
        await features.keys.put(PutKey(f"/{SECRET}", b""))
        await features.keys.fire(FireEvent("0" * 36, f"/{SECRET}"))
        await features.checks.put_node(NodeEntry(SECRET, "127.0.0.1"))
        await features.lock_sessions.open(OpenLockSession("", SECRET, SECRET, 0, "release", 0), "")
        await registry.register(RECORD.instance, ttl_ms=0)
        await registry.write([Apply("git", {SECRET: DeclaredService()})])
        await features.routing.set_split(SECRET, {"1": 100})
        check = Check(SECRET, kind="manual")
        await features.checks.put(
            "", "", Check("disk", kind="manual"), node=SECRET, output=SECRET, status="passing"
        )
        await features.checks.put(SECRET, "i", check, status="warning")
        principal = OperatorPrincipal(node.writes)
        principal.identity = Identity("web", Grants(resolve=("web",)), 1)
        principal.is_limited = True
        yield features, registry.view(principal)
    finally:
        await node.stop()


async def result_of(read: Callable[[ReadView], object], view: ReadView) -> str:
    result: Any = read(view)
    if inspect.isawaitable(result):
        result = await result
    if isinstance(result, Mapping):
        result = dict(result)
    return repr(list(result) if isinstance(result, Iterator) else result)


def public_members(cls: type) -> set[str]:
    return {name for name in vars(cls) if not name.startswith("_")}


def test_every_member_of_the_interface_is_classified() -> None:
    members = public_members(ReadView)
    members |= {f"{table}.{name}" for table, cls in TABLES.items() for name in public_members(cls)}
    members -= {"catalog", *(f"catalog.{table}" for table in TABLES)}

    assert members == {*REFUSED, *OMITTED, *TESTED_SEPARATELY, *SAME_FOR_ALL}


@pytest.mark.parametrize("member", REFUSED)
async def test_hidden_name_is_denied(member: str) -> None:
    async with registry_with_secrets() as (features, view):
        await result_of(REFUSED[member], features.registry.unfiltered)
        for each in (view, view.at_site("b"), view.across_sites()):
            with pytest.raises(Denied):
                await result_of(REFUSED[member], each)


async def test_recent_restore_reveals_no_hidden_service(monkeypatch: pytest.MonkeyPatch) -> None:
    async with registry_with_secrets() as (_, view):
        assert not view.awaits_providers(SECRET)

        monkeypatch.setattr(type(view.restore), "is_recent", True)

        with pytest.raises(Denied):
            view.awaits_providers(SECRET)
        with pytest.raises(Denied):
            view.require_providers(SECRET)


@pytest.mark.parametrize("member", OMITTED)
async def test_hidden_entry_is_omitted(member: str) -> None:
    async with registry_with_secrets() as (features, view):
        assert SECRET in await result_of(OMITTED[member], features.registry.unfiltered)
        for each in (view, view.at_site("b"), view.across_sites()):
            assert SECRET not in await result_of(OMITTED[member], each)


async def test_lock_session_of_another_principal_is_not_found() -> None:
    async with registry_with_secrets() as (features, view):
        (session,) = features.registry.unfiltered.catalog.lock_sessions.all()

        assert view.catalog.lock_sessions.find(session.id) is None


async def test_listeners_get_no_changes_of_hidden_services() -> None:
    def subscribe(view: ReadView) -> list[list[object]]:
        recorder, checks, sites = Recorder(), list[object](), list[object]()
        removed = list[object]()
        view.listen("", recorder)
        view.on_checks(lambda _, names: checks.extend(names))
        view.on_site_change(sites.extend)
        view.on_removal({SECRET}, removed.append)
        return [recorder.received, checks, sites, removed]

    async with registry_with_secrets() as (features, view):
        whole, filtered = subscribe(features.registry.unfiltered), subscribe(view)
        await features.checks.report(SECRET, "i", SECRET, "critical")
        await features.registry.write([Deregister(SECRET, "i")])

        assert all(SECRET in repr(received) for received in whole)
        assert SECRET not in repr(filtered)


async def test_dns_lists_own_nodes_instead_of_a_service_named_consul() -> None:
    async with registry_with_secrets() as (features, view):
        await features.registry.register(Instance("consul", SECRET, "127.0.0.1", 1), ttl_ms=0)
        dns = CatalogView(features.registry.unfiltered, "127.0.0.1:8300")

        assert not dns.hides("consul", None)
        assert dns.service_revision("consul") is not None
        assert list(dns.service("consul") or ()) == [view.name]


async def test_idle_view_does_not_keep_a_replaced_catalog() -> None:
    async with registry_with_secrets() as (features, view):
        before = features.registry.unfiltered.catalog
        view.catalog.service("web")
        features.registry.node.restored(Catalog())

        assert not any(isinstance(each, FilteredCatalog) for each in gc.get_referrers(before))


def test_views_neither_forward_nor_inherit_unfiltered_members() -> None:
    for cls in (FilteredView, FilteredCatalog, MergedCatalog, LocalView, SiteView, MergedView):
        assert not hasattr(cls, "__getattr__")
        assert not issubclass(cls, Catalog)
    assert FilteredView.__bases__ == (ReadView,)


MAY_READ_UNFILTERED = {
    "consul/listener.py": "the default view, which the dispatcher replaces for each principal",
    "consul/lookups.py": "the statistics of consumers",
    "consul/nomad.py": "the identity of a job, as which Nomad registers the job's service again",
    "consul/nomad_history.py": "the owners of Nomad's instances, which no response contains",
    "dns/server.py": "filtered by the grants of dns; only operators learn if a refused name exists",
    "eureka/listener.py": "the default view, which the dispatcher replaces for each principal",
    "http_server/dispatcher.py": "the namespace of a token",
    "xds/consumer.py": "the statistics of consumers",
    "xds/server.py": "the shared resource cache, which each stream reads through its own view",
    "consul/app.py": "the revision of the client's own grants",
    "consul/call.py": "the revision of the client's own grants",
    "nacos/app.py": "logins, and the default view",
    "nacos/client_instances.py": "the client's own sessions and standby registrations",
    "nacos/configs.py": "the cluster version",
    "nacos/connected_client.py": "the auth mode",
    "nacos/connected_clients.py": "the shared view, which checks the principal of each read",
    "nacos/host_finder.py": "conflicts between writes",
    "nacos/logins.py": "identities, and the auth mode",
    "nacos/registrations.py": "conflicts between writes",
    "native/admin_requests.py": "the auth mode",
    "native/agent_requests.py": "identities",
    "native/commands.py": "the validation of writes",
    "native/handler.py": "whether any identity has a namespace",
    "native/lookups.py": "the auth mode",
    "native/server.py": "only that an entry was applied, to notice that the node no longer leads",
    "native/watches.py": "the client's own session, and the statistics of consumers",
    "rest/call.py": "the roles of the services that a stream receives through its own view",
    "rest/handlers.py": "whether a name that its own view shows is a worker or a job",
    "rest/keys.py": "the cluster version, and which kind of client holds a key that its view shows",
}


@pytest.mark.slow
def test_only_reviewed_api_modules_reach_unfiltered_state() -> None:
    def is_unfiltered(node: ast.AST) -> bool:
        if not isinstance(node, ast.Attribute):
            return False
        is_on_node = ast.unparse(node.value).endswith("node")
        return node.attr == "unfiltered" or (is_on_node and node.attr in ("catalog", "observers"))

    package = ROOT / "src/waypost"
    folders = [
        *(package / "_server/api").iterdir(),
        *(package / "_compat" / name for name in apis()),
    ]
    modules = {
        path.relative_to(folder.parent).as_posix()
        for folder in folders
        for path in (folder.rglob("*.py") if folder.is_dir() else [folder])
        if any(map(is_unfiltered, ast.walk(ast.parse(path.read_text(encoding="utf-8")))))
    }

    present = {folder.name for folder in folders}
    assert modules == {each for each in MAY_READ_UNFILTERED if each.split("/")[0] in present}
