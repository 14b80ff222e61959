"""A py-eureka-client program that registers itself and executes commands from standard input.

The arguments are the server URLs, the application name, the instance id and the port. The program
prints one line of JSON for each line of input.
"""

import asyncio
import json
import os
import sys
import threading
import time

responses = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)  # The library logs to standard output.

from py_eureka_client.eureka_client import EurekaClient  # noqa: E402


def after_a_heartbeat() -> None:
    """Return right after the client has sent a heartbeat.

    The heartbeat thread has its own event loop, but shares an ``asyncio.Lock`` with this one. A
    request that overlaps with a heartbeat can block both forever.
    """
    (thread,) = (each for each in threading.enumerate() if each.name == "HeartbeatThread")

    def is_idle() -> bool:
        frame = sys._current_frames()[thread.ident or 0]
        return frame.f_code.co_name == "__heartbeat_thread"

    while is_idle():
        time.sleep(0.005)
    while not is_idle():
        time.sleep(0.005)


async def main() -> None:
    servers, app, instance_id, port = sys.argv[1:]
    client = EurekaClient(
        eureka_server=servers,
        app_name=app,
        instance_id=instance_id,
        instance_ip="127.0.0.1",
        instance_host="localhost",
        instance_port=int(port),
        renewal_interval_in_secs=1,
        duration_in_secs=4,
        metadata={"team": "checkout"},
    )
    await client.start()
    for line in sys.stdin:
        match line.split():
            case ["see", name]:
                found = client.applications.get_application(name).instances
                response: object = {one.instanceId: one.status for one in found}
            case ["status", status]:
                after_a_heartbeat()
                response = await client.status_update(status)
            case ["no-status"]:
                after_a_heartbeat()
                response = await client.delete_status_override()
            case ["call", name]:
                response = await client.do_service(name, "/metrics")
            case _:
                after_a_heartbeat()
                await client.stop()
                return
        print(json.dumps(response), file=responses, flush=True)


asyncio.run(main())
