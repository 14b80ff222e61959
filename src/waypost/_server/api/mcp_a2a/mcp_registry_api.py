"""A read-only implementation of the MCP registry API v0.1.

The same routes are served under ``/v0``, which most clients still use. Unknown parameters are
ignored, because the API may add parameters without changing its version.

Source: ``docs/reference/api`` in github.com/modelcontextprotocol/registry.
"""

import re
from typing import Final

import msgspec

from waypost._server.api.http_server.app import Handler, Response
from waypost._server.api.http_server.errors import NotSupported, UnknownRoute
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.requests import query_pairs, read_number
from waypost._server.api.http_server.router import Route, Router, with_heads
from waypost._server.api.mcp_a2a.app import (
    DirectoryApi,
    cursor_at,
    document,
    page_size,
    position_of,
    read_time_ms,
)
from waypost._server.api.mcp_a2a.cards import Card, server_json
from waypost._server.api.mcp_a2a.directory import Directory
from waypost._server.api.mcp_a2a.listings import ListedReplica, Listing
from waypost._server.registry.audit.trail import time_text
from waypost._server.registry.views.interface import ReadView
from waypost.errors import WaypostError

NAME_PATTERN: Final = "[^/]++/[^/]++"
"""The route pattern for a server name.

A server name contains exactly one slash, which clients may percent-encode.
"""
_UNSUPPORTED: Final = re.compile(r"/[^/]+/(auth/.*|validate|servers/.*/status)")
"""The paths with which publishers log in, validate a server and change its status."""
_READ_ONLY: Final = (
    "This registry only lists running servers and does not support publishing. Register the "
    "server with mcp= or --mcp instead."
)


class _ServerVersion(msgspec.Struct, frozen=True):
    listing: Listing
    live: list[ListedReplica]
    """A snapshot of the live replicas.

    The listing itself may change while the response is being built.
    """
    is_latest: bool
    updated_ms: int

    @property
    def position(self) -> tuple[str, str]:
        return self.listing.key.name, self.listing.key.version

    def is_called(self, version: str) -> bool:
        return self.is_latest if version == "latest" else version in ("", self.listing.key.version)

    def response(self) -> Card:
        official = {
            "status": "active" if self.live else "deleted",
            "publishedAt": time_text(self.listing.published_ms),
            "updatedAt": time_text(self.updated_ms),
            "isLatest": self.is_latest,
        }
        return {
            "server": server_json(self.listing, self.live),
            "_meta": {"io.modelcontextprotocol.registry/official": official},
        }


def _versions_of(listings: list[Listing], *, with_deleted: bool) -> list[_ServerVersion]:
    """Return the distinct versions of a server, from highest to lowest."""
    found: dict[str, _ServerVersion] = {}
    # Two services may publish the same version. Keep only the first listing of each version.
    first = {each.key.version: each for each in reversed(listings)}
    updated_ms = 0
    for each in sorted(listings, key=Listing.rank, reverse=True):
        # Adding or removing a higher version can change the isLatest field of this version.
        # Therefore, treat an update to any higher version as an update to this version too.
        updated_ms = max(updated_ms, each.updated_ms)
        if each is first[each.key.version] and (each.is_listed or with_deleted):
            at_ms = updated_ms if each.is_listed else each.updated_ms
            found[each.key.version] = _ServerVersion(each, each.live, each is listings[0], at_ms)
    return list(found.values())


class McpRegistryApi(DirectoryApi):
    """The MCP registry API, mounted under ``/v0.1`` and ``/v0``."""

    def __init__(self, reads: ReadView, directory: Directory) -> None:
        api, one = McpRegistryApi, "/servers/{name}/versions/{version}"
        paths: list[tuple[str, str, Handler]] = [
            ("GET", "/servers", api._list),
            # The specification no longer has this route, but some clients still use it.
            ("GET", "/servers/{name}", api._one),
            ("GET", "/servers/{name}/versions", api._versions),
            ("GET", one, api._one),
            ("PUT", one, api._refuse),
            ("DELETE", one, api._refuse),
            ("POST", "/publish", api._refuse),
        ]
        routes = [
            Route(method, v + path, do) for v in ("/v0.1", "/v0") for method, path, do in paths
        ]
        super().__init__(Router(with_heads(routes), {"name": NAME_PATTERN}), reads, directory)

    async def _list(self, request: Request) -> Response:
        params = {name: text for name, text in query_pairs(request.query_string) if text}
        limit = page_size("limit", read_number("limit", params.get("limit", "30")))
        since_ms, after = 0, ("", "")
        if "updated_since" in params:
            since_ms = read_time_ms("updated_since", params["updated_since"])
        if "cursor" in params:
            after = position_of("cursor", params["cursor"], tuple[str, str])
        with_deleted = "updated_since" in params or _includes_deleted(request)
        search, version = params.get("search", "").lower(), params.get("version", "")
        found: list[_ServerVersion] = []
        shows = self.reads.catalog.shows
        async for listings in self.directory.all(shows, request.namespace, after[0]):
            if len(found) > limit:
                break
            if search in listings[0].key.name.lower():
                versions = _versions_of(listings, with_deleted=with_deleted)
                later = [v for v in versions if v.updated_ms >= since_ms and v.position > after]
                found += [each for each in later if each.is_called(version)]
        page = sorted(found, key=lambda each: each.position)[:limit]
        more = {"nextCursor": cursor_at(page[-1].position)} if len(found) > limit else {}
        return _page(request, page, more)

    async def _versions(self, request: Request, name: str) -> Response:
        return _page(request, await self._find(request, name, ""), {})

    async def _one(self, request: Request, name: str, version: str = "latest") -> Response:
        found = await self._find(request, name, version)
        return document(request, found[0].response())

    async def _find(self, request: Request, name: str, version: str) -> list[_ServerVersion]:
        await self.directory.catch_up()
        listings = self.directory.versions("mcp", name, self.reads.catalog.shows, request.namespace)
        versions = _versions_of(listings, with_deleted=_includes_deleted(request))
        found = [each for each in versions if each.is_called(version)]
        if not found:
            raise UnknownRoute("Server not found")  # The specification defines this message.
        return found

    async def _refuse(self, _request: Request, **_: str) -> Response:
        raise NotSupported(_READ_ONLY)

    def unknown_route(self, path: str) -> WaypostError:
        if _UNSUPPORTED.fullmatch(path):
            return NotSupported(_READ_ONLY)
        return super().unknown_route(path)


def _includes_deleted(request: Request) -> bool:
    return dict(query_pairs(request.query_string)).get("include_deleted", "").lower() in (
        "true",
        "1",
    )


def _page(request: Request, versions: list[_ServerVersion], more: dict[str, str]) -> Response:
    servers = [each.response() for each in versions]
    return document(request, {"servers": servers, "metadata": {"count": len(servers), **more}})
