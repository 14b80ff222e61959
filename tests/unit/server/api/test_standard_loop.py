"""The HTTP server on asyncio's own transports, which a node uses if it has no uvloop."""

from asyncio.selector_events import _SelectorSocketTransport

import pytest

from tests.support.nodes import LocalServer


@pytest.mark.needs("consul")
@pytest.mark.virtual_time
async def test_every_chunk_of_a_response_has_data(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An empty chunk can hang asyncio's transport (gh-155888)."""
    chunks: list[bytes] = []

    def record(transport: _SelectorSocketTransport, parts: list[bytes]) -> None:
        chunks.extend(parts)
        transport.write(b"".join(parts))

    monkeypatch.setattr(_SelectorSocketTransport, "writelines", record)

    await server.request("/v1/kv/missing", 404)

    assert chunks
    assert all(chunks)
