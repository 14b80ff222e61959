"""Evaluate the responses to HTTP health checks of MCP servers and A2A agents.

Any web server can return status 200, so the body must also be a JSON-RPC response. MCP servers
older than version 2026-07-28 do not support ``server/discover``. For those servers, the probe calls
``initialize`` instead. The probe then deletes the session that this call creates, because otherwise
every probe would leak a session.
"""

import re
from typing import Final

from msgspec.structs import replace

from waypost._protocol.health_checks import Check
from waypost._protocol.mcp_a2a.mcp_messages import SESSION_HEADER
from waypost._server.features.checks.probe_result import ProbeResult

_INITIALIZE: Final = (
    '{"jsonrpc":"2.0","id":1,"method":"initialize","params":{"protocolVersion":"2025-11-25",'
    '"capabilities":{},"clientInfo":{"name":"waypost","version":"1"}}}'
)
# The probe reads only the start of the body, and a truncated body is not valid JSON. The body is
# therefore matched with regular expressions instead of being parsed.
_RESULT: Final = re.compile(r'"(supportedVersions|protocolVersion|capabilities|_meta)"\s*:')
_MCP_ERROR: Final = re.compile(r'"code"\s*:\s*-3202[02]')
"""Matches the errors that an MCP server returns for wrong headers or an unsupported version."""
_NO_SUCH_METHOD: Final = re.compile(r'"code"\s*:\s*-32601')
_A2A_ERROR: Final = re.compile(
    r'"code"\s*:\s*-32(001|004|602)|TASK_NOT_FOUND|UNSUPPORTED_OPERATION|INVALID_PARAMS'
    r'|"Task not found'
)
"""Matches the errors that a working A2A agent returns for a nonexistent task id."""
_SESSION: Final = re.compile(r"[!-~]{1,1024}")


def judge(check: Check, code: int, body: str, session: str, text: str) -> ProbeResult:
    """Return the probe result for an MCP or A2A response.

    ``text`` is a summary of the request and the HTTP status, for use in the check's output.
    """
    method = check.headers.get("mcp-method")
    if check.method == "DELETE":
        return ProbeResult(
            "passing",
            f"{text}. The server uses an older MCP version and responded to 'initialize'.",
        )
    # Do not reword the text after the colon in the next two messages. ``_FINDINGS`` in
    # ``_protocol.health_checks`` matches that text.
    if code in (401, 403):
        return ProbeResult(
            "warning", f"{text}: it needs a token. Add an authorization header to the check."
        )
    if code == 421:
        return ProbeResult(
            "warning", f"{text}: it refuses its address as Host. Add the address to allowed_hosts."
        )
    has_result = code == 200 and '"result"' in body and _RESULT.search(body)
    if has_result and _SESSION.fullmatch(session):
        headers = check.headers | {SESSION_HEADER: session}
        return ProbeResult(
            "passing", text, elsewhere=replace(check, method="DELETE", headers=headers, body="")
        )
    # Only servers that use the current MCP version return status 404 for an unknown method. Such a
    # response therefore shows that the server is working, even though it does not implement
    # ``server/discover``.
    lacks_discover = method == "server/discover" and code == 404 and _NO_SUCH_METHOD.search(body)
    if has_result or lacks_discover or (_MCP_ERROR if method else _A2A_ERROR).search(body):
        return ProbeResult("passing", text)
    older = None
    if method == "server/discover" and code < 500:
        headers = check.headers | {"mcp-method": "initialize"}
        headers.pop("mcp-protocol-version", None)
        older = replace(check, headers=headers, body=_INITIALIZE)
    output = f"{text}. The response is not valid {'MCP' if method else 'A2A'}. Output: {body}"
    return ProbeResult("critical", output, elsewhere=older)
