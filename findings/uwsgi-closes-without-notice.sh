#!/usr/bin/env bash
# uWSGI 2.0.31: --http-socket responds with HTTP/1.1 and no "Connection: close", but closes the
# connection after each response. A client that reuses connections sends its next request into the
# closed one. --http11-socket keeps the connection, but its worker then serves no other client.
#
# Observed with 200 POSTs in a row from aiohttp 3.14.5: about 100 fail with --http-socket, and none
# with --add-header 'Connection: close'. With --http11-socket and one worker, a second client times
# out for as long as the first keeps sending.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check pyuwsgi==2.0.31 aiohttp==3.14.5
cd "$folder"
cat >app.py <<'PYTHON'
def application(environ, start_response):
    environ["wsgi.input"].read()
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]
PYTHON
bin/python - <<'PYTHON'
import asyncio
import contextlib
import socket
import subprocess

import aiohttp


@contextlib.contextmanager
def uwsgi(kind, *options):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = "127.0.0.1:%d" % probe.getsockname()[1]
    command = ["bin/uwsgi", "--module", "app", "--disable-logging", kind, address, *options]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any("spawned uWSGI worker" in line for line in server.stderr)
            yield f"http://{address}/"
        finally:
            server.kill()


async def failures(url, count, pause=0):
    failed = 0
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(1)) as session:
        for _ in range(count):
            try:
                async with session.post(url, data=b"x") as response:
                    await response.read()
            except (aiohttp.ClientError, TimeoutError):
                failed += 1
            if pause:
                await asyncio.sleep(pause)
    return failed


async def main():
    with uwsgi("--http-socket") as url:
        plain = await failures(url, 200)
    with uwsgi("--http-socket", "--add-header", "Connection: close") as url:
        announced = await failures(url, 200)
    with uwsgi("--http11-socket") as url:
        first = asyncio.create_task(failures(url, 30, pause=0.1))
        await asyncio.sleep(0.5)
        second, first = await failures(url, 1), await first
    print(f"{plain=} {announced=} {first=} {second=}")
    assert plain > 0 and announced == 0 and (first, second) == (0, 1)


asyncio.run(main())
PYTHON
