"""Judges the answer to an HTTP check that is a call of MCP or A2A, which its headers show.

Any web server may answer 200, so the body must be JSON-RPC.  An MCP server from before 2026-07-28
does not know ``server/discover``.  It is asked to ``initialize``, and then to delete the session,
or each check would leave one behind.
"""

import re
from typing import Final

from msgspec.structs import replace

from waypost._protocol.agents.mcp_messages import SESSION_HEADER
from waypost._protocol.health_checks import Check
from waypost._server.probes.probe_result import ProbeResult

_INITIALIZE: Final = (
    '{"jsonrpc":"2.0","id":1,"method":"initialize","params":{"protocolVersion":"2025-11-25",'
    '"capabilities":{},"clientInfo":{"name":"waypost","version":"1"}}}'
)
# Only the beginning of a body is read, so it cannot be parsed.
_RESULT: Final = re.compile(r'"(supportedVersions|protocolVersion|capabilities|_meta)"\s*:')
_MCP_ERROR: Final = re.compile(r'"code"\s*:\s*-3202[02]')
"""It wants other headers, or another version of the protocol."""
_NO_SUCH_METHOD: Final = re.compile(r'"code"\s*:\s*-32601')
_A2A_ERROR: Final = re.compile(
    r'"code"\s*:\s*-32(001|004|602)|TASK_NOT_FOUND|UNSUPPORTED_OPERATION|INVALID_PARAMS'
    r'|"Task not found'
)
"""It has no such task, keeps no tasks, or gives them ids of another form."""
_SESSION: Final = re.compile(r"[!-~]{1,1024}")


def judge(check: Check, code: int, body: str, session: str, text: str) -> ProbeResult:
    """``said`` describes the request and its status."""
    method = check.headers.get("mcp-method")
    if check.method == "DELETE":
        return ProbeResult("passing", f"{text}, after an older MCP server answered 'initialize'")
    if code in (401, 403):
        return ProbeResult("warning", f"{text}: it needs a token: give the check its header")
    if code == 421:
        return ProbeResult(
            "warning", f"{text}: it refuses its address as Host: add that to allowed_hosts"
        )
    has_result = code == 200 and '"result"' in body and _RESULT.search(body)
    if has_result and _SESSION.fullmatch(session):
        headers = check.headers | {SESSION_HEADER: session}
        return ProbeResult(
            "passing", text, elsewhere=replace(check, method="DELETE", headers=headers, body="")
        )
    # Only the present version of MCP answers an unknown method with 404.
    lacks_discover = method == "server/discover" and code == 404 and _NO_SUCH_METHOD.search(body)
    if has_result or lacks_discover or (_MCP_ERROR if method else _A2A_ERROR).search(body):
        return ProbeResult("passing", text)
    older = None
    if method == "server/discover" and code < 500:
        headers = check.headers | {"mcp-method": "initialize"}
        headers.pop("mcp-protocol-version", None)
        older = replace(check, headers=headers, body=_INITIALIZE)
    output = f"{text}: that is no answer of {'MCP' if method else 'A2A'}. Output: {body}"
    return ProbeResult("critical", output, elsewhere=older)
