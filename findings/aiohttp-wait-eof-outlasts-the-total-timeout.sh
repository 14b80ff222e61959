#!/usr/bin/env bash
# aiohttp 3.14.5: ClientTimeout(total=) interrupts a body read, but not response.content.wait_eof().
# A middleware would use wait_eof() to wait for the whole body without consuming it.
#
# Observed with total=0.5 and a body that arrives after 1.5 s: read() raises TimeoutError, but
# wait_eof() returns normally.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check aiohttp==3.14.5
"$folder/bin/python" - <<'PYTHON'
import asyncio

import aiohttp


async def answer(reader, writer):
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    await asyncio.sleep(1.5)
    writer.write(b"ok")
    writer.close()


async def main():
    server, seen = await asyncio.start_server(answer, "127.0.0.1", 0), {}
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=0.5)) as session:
        for verb in ("read", "wait_eof"):
            async with session.get(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/") as response:
                (seen[verb],) = await asyncio.gather(getattr(response.content, verb)(), return_exceptions=True)
    print(seen)
    assert isinstance(seen["read"], TimeoutError) and seen["wait_eof"] is None


asyncio.run(main())
PYTHON
