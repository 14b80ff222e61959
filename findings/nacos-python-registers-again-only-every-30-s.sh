#!/usr/bin/env bash
# After a failover, the Nacos Python client reconnects immediately but stays unregistered for up to 30 s.
#
# Version: nacos-sdk-python 3.2.0.
#
# An ephemeral instance belongs to its connection, so a client must register it again after
# reconnecting. The Go client does so immediately, and the Java client within 3 s. The Python client
# leaves it to a task that runs every 30 s from the client's start. Reconnecting does not wake that
# task, and the interval is not configurable.
#
# Observed with a server that closes the client's stream right after the first registration:
#   connected again after 0 s, registered again after 30 s
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile nacos-sdk-python==3.2.0

HOME=$directory timeout 120 venv/bin/python - <<'PYTHON'
import asyncio
import time
from collections import defaultdict

import grpc
from v2 import nacos
from v2.nacos.transport.grpcauto import nacos_grpc_service_pb2_grpc as services
from v2.nacos.transport.grpcauto.nacos_grpc_service_pb2 import Payload

times, failures = defaultdict(asyncio.Queue), asyncio.Queue()


class Server:
    async def request(self, asked, _):
        times[asked.metadata.type].put_nowait(time.monotonic())
        kind = asked.metadata.type.replace("Request", "Response")
        body = b'{"resultCode": 200, "connectionId": "1"}'
        return Payload(metadata={"type": kind}, body={"value": body})

    async def requestBiStream(self, _, call):
        times["stream"].put_nowait(time.monotonic())
        await call.abort(await failures.get())


async def main():
    server = grpc.aio.server()
    services.add_RequestServicer_to_server(Server(), server)
    services.add_BiRequestStreamServicer_to_server(Server(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    config = nacos.ClientConfigBuilder().server_address(f"127.0.0.1:{port - 1000}").build()
    naming = await nacos.NacosNamingService.create_naming_service(config)
    await naming.register_instance(nacos.RegisterInstanceParam(service_name="a", ip="127.0.0.1", port=9))

    times.clear()
    began = time.monotonic()
    failures.put_nowait(grpc.StatusCode.UNAVAILABLE)
    connected = await times["stream"].get() - began
    registered = await times["InstanceRequest"].get() - began
    print(f"connected again after {connected:.0f} s, registered again after {registered:.0f} s")
    assert connected < 10 and 25 < registered < 35
    await server.stop(0)


asyncio.run(main())
PYTHON
