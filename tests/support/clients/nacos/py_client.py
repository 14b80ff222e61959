"""A nacos-sdk-python client. See ``programs.py`` for its commands."""

import asyncio
import os
import random
import sys

from v2 import nacos


async def main(servers: str, port: int) -> None:
    config = nacos.ClientConfigBuilder().server_address(servers)
    if password := os.environ.get("PASSWORD"):
        config.username("shop").password(password)
    naming = await nacos.NacosNamingService.create_naming_service(config.build())
    me = {"service_name": "shop", "ip": "127.0.0.1", "port": port, "cluster_name": "east"}
    reported = []

    async def changed(hosts: list) -> None:
        reported[:] = hosts

    await naming.subscribe(
        nacos.SubscribeServiceParam(service_name="shop", subscribe_callback=changed)
    )
    while line := (await asyncio.to_thread(sys.stdin.readline)).strip():
        hosts = reported
        if line == "register":
            request = nacos.RegisterInstanceParam(**me, weight=3, metadata={"colour": "red"})
            assert await naming.register_instance(request)
        elif line == "leave":
            assert await naming.deregister_instance(nacos.DeregisterInstanceParam(**me))
        elif line == "find":
            request = nacos.ListInstanceParam(
                service_name="shop", subscribe=False, healthy_only=True
            )
            hosts = await naming.list_instances(request)
        elif line == "pick":  # This SDK has no balancer.
            hosts = random.choices(hosts, [host.weight for host in hosts], k=20_000)
        print("ports", [host.port for host in hosts if host.healthy], flush=True)


asyncio.run(main(sys.argv[1], int(sys.argv[2])))
