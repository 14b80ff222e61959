"""What an MCP server or an agent says about itself, and the health check that follows from it.

A description is JSON.  It is kept in the instance's metadata, cut to the length of a value:
``mcp-0``, ``mcp-1`` and so on.  So every door and every older node can carry it.
"""

import json
import re
from collections.abc import Mapping
from itertools import count, takewhile
from typing import Any, Final, Literal
from urllib.parse import urlsplit

import msgspec

from waypost.client.check import Check
from waypost.errors import Invalid
from waypost.model import META_VALUE_CHARS_MAX, Instance

Description = Mapping[str, Any]
DESCRIPTION_CHARS_MAX: Final = 48 * META_VALUE_CHARS_MAX
_SERVER_NAME: Final = re.compile(r"[a-zA-Z0-9.-]+/[a-zA-Z0-9._-]+")
_GET_TASK: Final = '{"jsonrpc":"2.0","id":1,"method":"GetTask","params":{"id":"waypost-check"}}'


class _Remote(msgspec.Struct, rename="camel"):
    url: str
    type: str = ""
    protocol_binding: str = ""


class _Described(msgspec.Struct, rename="camel"):
    """What is read here of a ``server.json`` or an agent card."""

    name: str
    description: str
    version: str
    remotes: list[_Remote] = []
    supported_interfaces: list[_Remote] = []


def described(kind: str, given: Description, *, tls: bool) -> tuple[dict[str, str], Check]:
    """Return the metadata and the check for ``mcp=`` or ``a2a=``, or raise ``Invalid``."""
    try:
        read = msgspec.convert(given, _Described)
        text = json.dumps(dict(given), separators=(",", ":"))
    except (msgspec.ValidationError, TypeError) as error:
        what = "a server.json" if kind == "mcp" else "an agent card"
        raise Invalid(
            f"{kind}: {error}: give the fields of {what}, as a dict", field=kind
        ) from None
    if kind == "mcp" and not _SERVER_NAME.fullmatch(read.name):
        raise Invalid(
            f"mcp: {read.name!r} is no name of a server: write it as 'com.example/tools'",
            field=kind,
        )
    if len(text) > DESCRIPTION_CHARS_MAX:
        raise Invalid(
            f"{kind}: {len(text)} characters as JSON, at most {DESCRIPTION_CHARS_MAX}: leave out "
            "examples, and give icons by their URLs",
            field=kind,
        )
    pieces = re.findall(f".{{1,{META_VALUE_CHARS_MAX}}}", text)
    meta = {f"{kind}-{number}": piece for number, piece in enumerate(pieces)}
    check = _of_server(read) if kind == "mcp" else _of_agent(read)
    # The certificate is for the service's name, and the check calls an address and has no secret.
    return meta, msgspec.structs.replace(check, id=kind, tls=tls, tls_skip_verify=tls)


def description_of(instance: Instance, kind: Literal["mcp", "a2a"]) -> dict[str, Any] | None:
    """Return what an instance was registered with as ``mcp=`` or ``a2a=``; None if nothing."""
    text = "".join(takewhile(bool, (instance.meta.get(f"{kind}-{n}", "") for n in count())))
    return msgspec.json.decode(text, type=dict[str, Any]) if text else None


def _of_server(server: _Described) -> Check:
    url = next((each.url for each in server.remotes if each.type == "streamable-http"), "/mcp")
    return Check(mcp=urlsplit(url).path or "/")


def _of_agent(card: _Described) -> Check:
    """Ask for a task that does not exist, which reaches the agent's store and starts nothing."""
    for each in card.supported_interfaces:
        if each.protocol_binding == "JSONRPC":
            headers = {"content-type": "application/json", "a2a-version": "1.0"}
            return Check(
                http=urlsplit(each.url).path or "/", method="POST", headers=headers, body=_GET_TASK
            )
    return Check(http="/.well-known/agent-card.json")
