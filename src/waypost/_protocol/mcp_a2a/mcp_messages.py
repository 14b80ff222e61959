"""The subset of MCP's JSON-RPC messages that a load balancer needs to parse and send.

Source: https://modelcontextprotocol.io/specification/2026-07-28
"""

import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, Literal

import msgspec

SESSION_HEADER: Final = "mcp-session-id"
SESSION_GONE: Final = "Session not found. Its replica is no longer available, so connect again."
READS: Final = re.compile(
    r"(tools|prompts|resources|resources/templates|tasks)/(list|read|get)|server/discover"
    r"|completion/complete|initialize|ping|notifications/initialized"
)
"""Matches the methods that are safe to retry on another replica."""
HandleKind = Literal["session", "event", "state", "task", "cursor", "request", "reply"]
Handle = tuple[HandleKind, int]
"""The kind and hash of a value by which a request refers to the state of one replica.

Only the hash is stored, because a ``requestState`` can be large.
"""
_HAS_HANDLE: Final = re.compile(rb'"(?:requestState|taskId|nextCursor|method)"')
_VERSION: Final = "2026-07-28"
_PAGES_MAX: Final = 20
"""The maximum number of pages to fetch from a server's tool list.

The limit prevents an endless loop if a faulty server always returns a next-page cursor.
"""


def call(method: str, params: Mapping[str, object]) -> str:
    """Encode a JSON-RPC request."""
    message = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    return msgspec.json.encode(message).decode()


DISCOVER_HEADERS: Final = {
    "content-type": "application/json",
    "accept": "application/json, text/event-stream",
    "mcp-protocol-version": _VERSION,
    "mcp-method": "server/discover",
}
_CLIENT: Final[dict[str, object]] = {
    "io.modelcontextprotocol/protocolVersion": _VERSION,
    "io.modelcontextprotocol/clientCapabilities": {},
}
DISCOVER: Final = call("server/discover", {"_meta": _CLIENT})


def handle(kind: HandleKind, value: object) -> Handle:
    return kind, hash(str(value))


class _Parameters(msgspec.Struct, rename="camel"):
    name: str = ""
    meta: dict[str, Any] = msgspec.field(name="_meta", default_factory=dict[str, Any])
    request_state: Any = None
    task_id: Any = None
    cursor: Any = None
    request_id: Any = None


class _Tool(msgspec.Struct):
    name: str
    annotations: dict[str, Any] | None = None


class _Task(msgspec.Struct, rename="camel"):
    task_id: Any = None
    status: Any = None


class _Result(_Task):
    tools: list[_Tool] = []
    next_cursor: str | None = None
    request_state: Any = None
    task: _Task | None = None
    """Version 2025-11-25 nests a new task. Later versions put its fields into the result."""


class _Error(msgspec.Struct):
    code: int
    message: str


class JsonRpc(msgspec.Struct):
    """The fields of a JSON-RPC message that Waypost uses."""

    id: int | str | None = None
    method: str = ""
    params: _Parameters = msgspec.field(default_factory=_Parameters)
    result: _Result | None = None
    error: _Error | None = None

    def needs(self) -> Handle | None:
        """Return the handle that this client message refers to, or None if it stands alone."""
        params = self.params
        if params.request_state is not None:
            return handle("state", params.request_state)
        if params.task_id is not None:
            return handle("task", params.task_id)
        if params.cursor is not None:
            return handle("cursor", params.cursor)
        if params.request_id is not None:
            return handle("request", params.request_id)
        return None if self.method or self.id is None else handle("reply", self.id)

    def offers(self) -> Iterator[Handle]:
        """Yield the handles in this server message that later client messages can refer to."""
        if self.method and self.id is not None:
            yield handle("reply", self.id)
        if (result := self.result) is not None:
            if result.request_state is not None:
                yield handle("state", result.request_state)
            if (task_id := (result.task or result).task_id) is not None:
                yield handle("task", task_id)
            if result.next_cursor is not None:
                yield handle("cursor", result.next_cursor)

    @property
    def ends_task(self) -> bool:
        """Whether this server message reports that a task has finished."""
        return self.result is not None and self.result.status in (
            "completed",
            "failed",
            "cancelled",
        )

    def failure(self, text: str) -> dict[str, object]:
        """Build a JSON-RPC error response to this message."""
        return {"jsonrpc": "2.0", "id": self.id, "error": {"code": -32000, "message": text}}


def message_in(body: bytes) -> JsonRpc:
    """Parse a JSON-RPC message. Return an empty message if the body cannot be parsed."""
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        return msgspec.json.decode(body, type=JsonRpc)
    return JsonRpc()


def offering_message_in(body: bytes) -> JsonRpc:
    """Parse a server message only if it may offer a handle. Otherwise, return an empty message."""
    return message_in(body) if _HAS_HANDLE.search(body) else JsonRpc()


class EventParser:
    """Splits a server-sent event stream into events, and buffers only the incomplete event."""

    def __init__(self) -> None:
        self._line = bytearray()
        self._data: list[bytes] = []
        self._id = ""

    def feed(self, chunk: bytes) -> list[tuple[str, bytes]]:
        """Return the id and data of each event that this chunk completes. Either can be empty."""
        events: list[tuple[str, bytes]] = []
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            line = (bytes(self._line) + end).removesuffix(b"\r")
            self._line.clear()
            if line.startswith(b"data:"):
                self._data.append(line[5:])
            elif line.startswith(b"id:"):
                self._id = line[3:].strip().decode(errors="replace")
            elif not line:
                events.append((self._id, b"\n".join(self._data).strip()))
                self._id, self._data = "", []
        self._line += rest
        return events


async def list_hints(
    message: JsonRpc,
    headers: Mapping[str, str],
    post: Callable[[dict[str, str], bytes], Awaitable[bytes]],
) -> dict[str, str] | None:
    """Fetch the server's tool list and classify each tool by its annotations.

    Args:
        message: The client's tool call. Its ``_meta`` parameter is reused for the list request.
        headers: The client's headers, which are reused so that the server sees the same client.
        post: A function that sends headers and a body, and returns the response body.

    Returns:
        A map from each tool name to the HTTP method with the same retry semantics (GET, PUT or
        POST), or None if the server does not return a tool list.
    """
    of_call = ("content-length", "mcp-name", "mcp-param-")
    sent = {name: value for name, value in headers.items() if not name.startswith(of_call)}
    sent["mcp-method"] = "tools/list"
    params: dict[str, object] = {"_meta": message.params.meta}
    methods: dict[str, str] = {}
    for _ in range(_PAGES_MAX):
        content = await post(sent, call("tools/list", params).encode())
        events = [data for _, data in EventParser().feed(content) if data]
        page = message_in(events[-1] if events else content).result
        if page is None:
            return None
        methods |= {tool.name: _method_like(tool) for tool in page.tools}
        if not page.next_cursor:
            break
        params["cursor"] = page.next_cursor
    return methods


def _method_like(tool: _Tool) -> str:
    hints = tool.annotations or {}
    if hints.get("readOnlyHint") is True:
        return "GET"
    return "PUT" if hints.get("idempotentHint") is True else "POST"
