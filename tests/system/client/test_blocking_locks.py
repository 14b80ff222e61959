"""The ``with`` block of a lock in blocking code, with real threads, signals and forks."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

import waypost
from tests.support.nodes import secured_config, server_in_thread
from tests.support.secured import allow, connection_string_for
from tests.support.waiting import poll_until
from waypost._server.app import Server

NAME = "shop/report"

INTERRUPTED = """
import signal, sys, time, waypost
signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job would ignore it.
with waypost.connect(sys.argv[1], cache_dir=None) as registry:
    try:
        with registry.lock("shop/report"):
            time.sleep(60)
    except KeyboardInterrupt:
        print("interrupted", flush=True)
    sys.stdin.read()
"""

FORKED = """
import os, sys, waypost
with waypost.connect(sys.argv[1], cache_dir=None) as registry:
    try:
        with registry.lock("shop/report") as lock:
            if os.fork():
                os.wait()
                lock.check()
                print("still held", flush=True)
                sys.stdin.read()
    except waypost.LockLost as error:
        print(error, flush=True)
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    directory = tmp_path_factory.mktemp("node")
    with server_in_thread(secured_config(directory), http_port=None) as thread:
        yield thread.server


@pytest.fixture(scope="module")
def shop(node: Server) -> str:
    token = asyncio.run(allow(node, "shop", register=(), resolve=(), keys=("shop/",)))
    return connection_string_for(node, token)


@pytest.fixture
def registry(shop: str) -> Iterator[waypost.BlockingRegistry]:
    with waypost.connect(shop, cache_dir=None) as registry:
        yield registry


def start(program: str, address: str) -> subprocess.Popen[str]:
    command = sys.executable, "-W", "ignore:This process", "-c", program, address
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def test_threads_take_turns(registry: waypost.BlockingRegistry) -> None:
    tokens: list[int] = []

    def work(_number: int) -> None:
        with registry.lock(NAME) as lock:
            tokens.append(lock.token)
            registry.put_key("shop/holder", str(lock.token))
            assert registry.key("shop/holder").text == str(lock.token)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(24)))

    assert tokens == sorted(set(tokens))


def test_check_and_the_end_of_the_block_report_a_loss(registry: waypost.BlockingRegistry) -> None:
    with pytest.raises(waypost.LockLost, match="closed"), registry.lock("shop/lost") as lock:
        lock.check()
        registry.close()

    with pytest.raises(waypost.LockLost, match="closed"):
        lock.check()


def test_nested_block_is_refused_instead_of_waiting(registry: waypost.BlockingRegistry) -> None:
    with registry.lock(NAME) as lock, registry.lock(f"{NAME}-2"):
        with pytest.raises(waypost.LockBusy, match="not reentrant"), registry.lock(NAME):
            pass
        lock.check()


def test_second_block_of_one_call_is_refused(registry: waypost.BlockingRegistry) -> None:
    block = registry.lock(NAME)
    with block:
        pass

    with pytest.raises(waypost.Invalid, match="for each block"), block:
        pass


@pytest.mark.parametrize("is_waiting", [False, True])
def test_interrupt_leaves_the_lock_and_its_queue(
    node: Server, shop: str, registry: waypost.BlockingRegistry, is_waiting: bool
) -> None:
    def queued() -> int:
        return sum(each.key.endswith(NAME) for each in node.node.catalog.lock_sessions.all())

    with (
        registry.lock(NAME) if is_waiting else nullcontext(),
        start(INTERRUPTED, shop) as program,
    ):
        poll_until(lambda: queued() == 1 + is_waiting)
        program.send_signal(signal.SIGINT)

        assert program.stdout.readline() == "interrupted\n"
        assert queued() == is_waiting


def test_forked_child_neither_holds_nor_releases_the_lock(
    shop: str, registry: waypost.BlockingRegistry
) -> None:
    with start(FORKED, shop) as program:
        assert "from which this one was forked" in program.stdout.readline()
        assert program.stdout.readline() == "still held\n"

        with pytest.raises(waypost.LockBusy), registry.lock(NAME, wait=0):
            pass

    assert program.returncode == 0
