#!/usr/bin/env bash
# In grpcio 1.86.1, server.stop(grace) does not only wait for running calls. With no call at all, it
# also waits for each idle client to respond to the server's GOAWAY and ping. One suspended client,
# such as a serverless function between two requests, therefore delays the stop for a long time.
#
# Observed with a grace of 8 s and no call in progress: the stop takes less than 1 s with a running
# client, and the whole 8 s with a suspended one.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1
"$folder/bin/python" - <<'PYTHON'
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

CLIENT = """
import asyncio, sys, grpc

async def main():
    async with grpc.aio.insecure_channel(sys.argv[1]) as channel:
        print(await channel.unary_unary("/shop/Echo")(b"done"), flush=True)
        await asyncio.sleep(60)

asyncio.run(main())
"""
seconds = {}
for state in ("running", "suspended"):
    methods = {"Echo": grpc.unary_unary_rpc_method_handler(lambda request, _: request)}
    handler = grpc.method_handlers_generic_handler("shop", methods)
    server = grpc.server(ThreadPoolExecutor(1), handlers=[handler])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    with subprocess.Popen([sys.executable, "-c", CLIENT, address], stdout=subprocess.PIPE) as client:
        client.stdout.readline()
        if state == "suspended":
            client.send_signal(signal.SIGSTOP)
        time.sleep(0.5)
        began = time.monotonic()
        server.stop(8).wait()
        seconds[state] = round(time.monotonic() - began, 1)
        client.kill()
print(seconds)
assert seconds["running"] < 1 and seconds["suspended"] >= 7.5
PYTHON
