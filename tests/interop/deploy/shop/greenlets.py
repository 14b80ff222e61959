"""Use the client from many greenlets and across a fork. The argument sets when gevent patches."""

import os
import sys

import gevent
from gevent import monkey

if sys.argv[1] == "early":
    monkey.patch_all()

import asyncio

import waypost

registry = waypost.connect(os.environ["WAYPOST"].replace("127.0.0.1", "localhost")).blocking()
if sys.argv[1] == "connected":
    registry.status()

if sys.argv[1] != "early":
    monkey.patch_all()


def use_client() -> None:
    for _ in range(10):
        assert asyncio.events._get_running_loop() is None
        registry.status()


def use_client_concurrently() -> None:
    gevent.joinall([gevent.spawn(use_client) for _ in range(20)], raise_error=True)


sys.setswitchinterval(1e-5)
use_client_concurrently()
if (child := os.fork()) == 0:
    use_client_concurrently()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0

# The client keeps running while this greenlet never yields.
watched = registry.service("orders")
watched.ready()
registry.register("orders", port=9)
while not watched.records or watched.records[0].health != "draining":
    monkey.get_original("time", "sleep")(0.01)
