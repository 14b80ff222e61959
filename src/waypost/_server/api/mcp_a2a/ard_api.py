"""The Agentic Resource Discovery (ARD) 0.91 API.

This module serves the well-known files of ARD and AI Catalog, and ARD's search endpoints. Each
server is listed once, in its latest version.

Source: github.com/ards-project/ard-spec, section 5.3.
"""

from collections import Counter
from collections.abc import AsyncIterator
from typing import Annotated, Final, Literal, TypeVar

import msgspec
from msgspec import Meta

from waypost._server.api.http_server.app import Handler, Response
from waypost._server.api.http_server.errors import UnknownRoute
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.requests import query_pairs, read_body, read_number
from waypost._server.api.http_server.router import Route, Router, with_heads
from waypost._server.api.mcp_a2a.app import (
    DirectoryApi,
    cursor_at,
    document,
    json_response,
    origin_of,
    page_size,
    position_of,
)
from waypost._server.api.mcp_a2a.ard_queries import ArdQuery, read_filter, values_at
from waypost._server.api.mcp_a2a.cards import Card, ard_entry
from waypost._server.api.mcp_a2a.directory import Directory
from waypost._server.registry.views.interface import ReadView
from waypost.errors import Invalid, none_of

_BODY_BYTES_MAX: Final = 65_536
"""The maximum size of a request body. A valid body only contains a short search query."""
_CODES: Final = {401: "UNAUTHENTICATED", 403: "PERMISSION_DENIED", 404: "NOT_FOUND"}
_ORDERS: Final = {
    "identifier": "identifier",
    "displayName": "displayName",
    "name": "displayName",
    "type": "type",
    "updatedAt": "updatedAt",
    "createdAt": "metadata.createdAt",
    "created_at": "metadata.createdAt",
}
_T = TypeVar("_T")


class _Search(msgspec.Struct, rename="camel"):
    query: ArdQuery
    federation: Literal["auto", "referrals", "none"] | None = None
    page_size: int | None = None
    page_token: str | None = None


class _Facet(msgspec.Struct, rename="camel"):
    field: str
    limit: Annotated[int, Meta(ge=1)] = 20
    min_count: int = 0


class _Facets(msgspec.Struct):
    facets: Annotated[list[_Facet], Meta(max_length=32)]


class _Exploration(msgspec.Struct, rename="camel"):
    result_type: _Facets
    query: ArdQuery | None = None


class ArdApi(DirectoryApi):
    """The ARD API, mounted under ``/.well-known``, ``/search``, ``/explore`` and ``/agents``."""

    def __init__(self, reads: ReadView, directory: Directory) -> None:
        routes: list[Route[Handler]] = [
            Route("GET", "/.well-known/ard.json", ArdApi._manifest),
            Route("GET", "/.well-known/ai-catalog.json", ArdApi._catalog),
            Route("POST", "/search", ArdApi._search),
            Route("POST", "/explore", ArdApi._explore),
            Route("GET", "/agents", ArdApi._list),
            Route("GET", "/agents/{identifier}", ArdApi._one),
        ]
        super().__init__(Router(with_heads(routes)), reads, directory)

    def error_body(self, status: int, message: str) -> object:
        other = "INVALID_ARGUMENT" if status < 500 else "INTERNAL_ERROR"
        return {"errorCode": _CODES.get(status, other), "message": message}

    async def _entries(self, request: Request) -> AsyncIterator[Card]:
        origin = origin_of(request)
        async for latest, *_ in self.directory.all(self.reads.catalog.shows, request.namespace):
            if latest.is_listed:
                yield ard_entry(latest, origin, self.directory.domain)

    async def _published(self, request: Request) -> list[object]:
        """Return the entries of all MCP servers and A2A agents, plus one for this registry."""
        own = {
            "identifier": f"urn:air:{self.directory.domain}:waypost:registry",
            "displayName": "Waypost",
            "type": "application/ai-registry+json",
            "url": origin_of(request),
            "representativeQueries": ["find an MCP server", "find an agent"],
        }
        entries = [msgspec.Raw(msgspec.json.encode(each)) async for each in self._entries(request)]
        return [*entries, own]

    async def _manifest(self, request: Request) -> Response:
        return document(request, {"entries": await self._published(request)})

    async def _catalog(self, request: Request) -> Response:
        host, entries = {"displayName": self.directory.domain}, await self._published(request)
        catalog = {"specVersion": "0.9", "host": host, "entries": entries}
        return document(request, catalog, "application/ai-catalog+json")

    async def _search(self, request: Request) -> Response:
        params, source = await _read(request, _Search), origin_of(request)
        if not (params.query.text or "").strip():
            raise Invalid(
                "The query.text field is empty. Describe the resource you are looking for.",
                field="query.text",
            )
        found = {
            (f"{100 - score:03}", entry["identifier"]): entry | {"score": score, "source": source}
            async for entry in self._entries(request)
            if (score := params.query.score(entry))
        }
        size = 10 if params.page_size is None else params.page_size
        return json_response(_paged("results", found, size, params.page_token))

    async def _explore(self, request: Request) -> Response:
        params = await _read(request, _Exploration)
        counts = {facet.field: Counter[str]() for facet in params.result_type.facets}
        async for entry in self._entries(request):
            if params.query is None or params.query.score(entry):
                for field, counted in counts.items():
                    counted.update(sorted(set(values_at(entry, field))))
        facets = {f.field: _buckets(f, counts[f.field]) for f in params.result_type.facets}
        return json_response({"resultType": "facets", "facets": facets})

    async def _list(self, request: Request) -> Response:
        params = {name: text for name, text in query_pairs(request.query_string) if text}
        size = read_number("pageSize", params.get("pageSize", "20"))
        is_wanted = read_filter(params.get("filter", ""))
        order, _, direction = params.get("orderBy", "identifier").partition(" ")
        if order not in _ORDERS:
            raise Invalid(f"Invalid orderBy field. {none_of(order, _ORDERS)}", field="orderBy")
        if direction.upper() not in ("", "ASC", "DESC"):
            raise Invalid(
                "The orderBy parameter must be one field, optionally followed by ASC or DESC.",
                field="orderBy",
            )
        found = {
            (values_at(entry, _ORDERS[order])[0][:200].lower(), entry["identifier"]): entry
            async for entry in self._entries(request)
            if is_wanted(entry)
        }
        descends = direction.upper() == "DESC"
        page = _paged("items", found, size, params.get("pageToken"), descends=descends)
        return document(request, page | {"total": len(found)})

    async def _one(self, request: Request, identifier: str) -> Response:
        if not identifier.startswith("urn:"):
            raise Invalid(
                "The identifier must be a URN, such as urn:air:example.com:clock.",
                field="identifier",
            )
        found = [each async for each in self._entries(request) if each["identifier"] == identifier]
        if not found:
            raise UnknownRoute(
                f"{identifier[:300]!r} is not listed. See GET /agents for the live entries."
            )
        return document(request, found[0])


async def _read(request: Request, kind: type[_T]) -> _T:
    try:
        return msgspec.json.decode(await read_body(request, _BODY_BYTES_MAX), type=kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise Invalid(
            f"The body is invalid ({error}). See docs/reference/apis/mcp-a2a.md for the format.",
            field="body",
        ) from None


def _paged(
    field: str,
    by_position: dict[tuple[str, str], Card],
    size: int,
    token: str | None,
    *,
    descends: bool = False,
) -> Card:
    positions, size = sorted(by_position, reverse=descends), page_size("pageSize", size)
    if token:
        last = position_of("pageToken", token, tuple[str, str])
        positions = [each for each in positions if (each < last if descends else each > last)]
    more = {"pageToken": cursor_at(positions[size - 1])} if len(positions) > size else {}
    return {field: [by_position[each] for each in positions[:size]], **more}


def _buckets(facet: _Facet, counts: Counter[str]) -> Card:
    retained = {value: n for value, n in counts.most_common(facet.limit) if n >= facet.min_count}
    return {
        "buckets": [{"value": value, "count": count} for value, count in retained.items()],
        "otherCount": counts.total() - sum(retained.values()),
    }
