"""Render a directory entry in the MCP and A2A formats."""

from contextlib import suppress
from typing import Any, Final

import msgspec

from waypost._protocol.mcp_a2a.descriptions import HTTP_BINDINGS, without_nulls
from waypost._protocol.mcp_a2a.server_json import Input
from waypost._server.api.mcp_a2a.listings import ListedReplica, Listing

Card = dict[str, Any]
SERVER_CARD: Final = "application/mcp-server-card+json"
_SCHEMAS: Final = "https://static.modelcontextprotocol.io/schemas"
_SUMMARY_CHARS_MAX: Final = 100
"""The maximum length of a title or description in the ``server.json`` schema."""


def server_json(listing: Listing, replicas: list[ListedReplica]) -> Card:
    """Build an MCP ``server.json`` document with one ``remotes`` entry per distinct replica URL."""
    given, described = listing.fields(), listing.described
    remote: Card = {"type": "streamable-http"}
    remote = next((r for r in given.get("remotes", ()) if r.get("type") == remote["type"]), remote)
    variables: Card = remote.pop("variables", None) or {}
    if title := given.pop("title", ""):
        given["title"] = title[:_SUMMARY_CHARS_MAX]
    urls = dict.fromkeys(replica.mcp_url() for replica in replicas)
    return {
        "$schema": f"{_SCHEMAS}/2025-12-11/server.schema.json",
        **given,
        "description": (described.description.strip() or described.name)[:_SUMMARY_CHARS_MAX],
        "remotes": [remote | _url_fields(url, variables) for url in urls],
    }


def _url_fields(url: str, variables: Card) -> Card:
    """Return a remote's ``url``, with the ``variables`` that a client must still fill in."""
    unset: Card = {}
    for name, variable in variables.items():
        if (escaped := f"%7B{name}%7D") in url:
            url, unset[name] = url.replace(escaped, f"{{{name}}}"), {}
            # Omit an invalid definition, because a typed client would reject the whole listing.
            with suppress(msgspec.ValidationError):
                msgspec.convert(variable, Input)
                unset[name] = variable
    return {"url": url, "variables": unset} if unset else {"url": url}


def server_card(listing: Listing) -> Card:
    """Build an MCP Server Card (SEP-2127)."""
    card = server_json(listing, listing.live)
    card["$schema"] = f"{_SCHEMAS}/v1/server-card.schema.json"
    card.pop("packages", None)
    return card


def agent_card(listing: Listing) -> Card:
    """Build an A2A 1.0 agent card. A card registered in the 0.3 format keeps its legacy fields."""
    card: Card = {"capabilities": {}, "skills": []}
    card |= {"defaultInputModes": ["text/plain"], "defaultOutputModes": ["text/plain"]}
    card |= without_nulls(listing.fields())
    # Remove the signatures, because they no longer match once the card's URLs are replaced.
    card.pop("signatures", None)
    card.pop("additionalInterfaces", None)
    card["skills"] = [{"description": s["name"], "tags": [s["id"]]} | s for s in card["skills"]]
    interfaces = dict.fromkeys(
        (replica.a2a_url(each.url), each.protocol_binding, each.protocol_version, each.tenant)
        for replica in listing.live
        for each in replica.described.interfaces
    )
    card["supportedInterfaces"] = [
        {
            "url": url,
            "protocolBinding": binding,
            "protocolVersion": ".".join(version.split(".")[:2]),
            **({"tenant": tenant} if tenant else {}),
        }
        for url, binding, version, tenant in interfaces
    ]
    if "url" in card and listing.described.preferred_transport in HTTP_BINDINGS:
        # An A2A 0.3 card has only one URL. Use the URL of the newest replica, because the other
        # fields of the card also come from that replica.
        card["url"] = listing.live[-1].a2a_url(card["url"])
    return card
