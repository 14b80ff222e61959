"""Read the server-sent events of a watch."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx2
import msgspec

from tests.unit.server.api.rest.harness import RestHarness


class Event(msgspec.Struct):
    kind: str
    id: str
    data: Any

    @property
    def ids(self) -> list[str]:
        return [instance["id"] for instance in self.data["instances"]]


@asynccontextmanager
async def watching(
    rest: RestHarness, query: str = "", last_event_id: str | None = None
) -> AsyncIterator[AsyncIterator[Event]]:
    headers = {} if last_event_id is None else {"last-event-id": last_event_id}
    async with rest.client.stream("GET", f"/api/v1/watch{query}", headers=headers) as response:
        assert response.status_code == 200
        assert response.headers["content-type"] == "text/event-stream"
        yield _events(response)


async def _events(response: httpx2.Response) -> AsyncIterator[Event]:
    fields: dict[str, str] = {}
    async for line in response.aiter_lines():
        if line:
            name, _, value = line.partition(": ")
            assert name in ("event", "id", "data", "retry"), line
            fields[name] = value
        elif "event" in fields:
            yield Event(fields["event"], fields.get("id", ""), json.loads(fields["data"]))
            fields = {}
        else:
            assert fields == {"retry": "1000"}
            fields = {}


async def take(events: AsyncIterator[Event], count: int = 1) -> list[Event]:
    return [await anext(events) for _ in range(count)]
