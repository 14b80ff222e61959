"""Tests for the blocking client with threads, with forks and at process exit."""

import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import waypost
from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S
from tests.unit.client.programs import run_python
from waypost.errors import Invalid, NoInstance, Superseded, Unavailable

pytestmark = pytest.mark.slow


@pytest.fixture
def registry(address: str) -> Iterator[waypost.BlockingRegistry]:
    with waypost.connect(address, cache_dir=None) as registry:
        yield registry


def ports(registry: waypost.BlockingRegistry, service: str) -> set[int]:
    return {instance.port for instance in registry.resolve(service).instances}


def test_operations_block_until_they_complete(registry: waypost.BlockingRegistry) -> None:
    with registry.register("b1", port=1, weight=2, id="one") as registration:
        assert registration.state == "registered"
        assert ports(registry, "b1") == {1}
        registration.set_health("warning", "slow")
        registration.update(weight=3, zone="a")
        assert registration.instance.weight == 3.0
        assert registry.resolve("b1", zone="a").records[0].health == "warning"
        assert "b1" in {summary.service for summary in registry.services().services}
        assert registry.status().connections >= 1
        assert registration.drain(5).unseen == 0
        assert registry.resolve("b1", health="any").records[0].health == "draining"
        assert registry.drain("b1", "one", 5).unseen == 0

    assert registration.state == "left"
    assert registration.error is None
    assert ports(registry, "b1") == set()
    registry.register("b1", port=2, id="two")
    registry.deregister("b1", "two")
    assert ports(registry, "b1") == set()


def test_service_picks_instances_and_tracks_calls(registry: waypost.BlockingRegistry) -> None:
    began_s = time.time()
    registry.register("b2", port=1)
    view = registry.service("b2", policy="round_robin")

    with view.call() as instance:
        assert instance.port == 1
        (endpoint,) = view._wrapped().pool.endpoints
        assert endpoint.in_flight == 1
    with pytest.raises(ZeroDivisionError), view.call():
        _ = 1 / 0

    assert endpoint.in_flight == 0
    assert [i.port for i in view.instances] == [1]
    assert len(view.records) == 1
    assert (view.name, view.policy, view.source) == ("b2", "round_robin", "follower")
    assert view.revision > 0
    assert began_s - 1 <= view.as_of <= time.time() + 1
    assert view.age <= time.time() - began_s + 1
    with pytest.raises(NoInstance):
        registry.service("b2-none").pick()


def test_watch_is_an_iterator_of_changes(registry: waypost.BlockingRegistry) -> None:
    began_s = time.time()
    first = registry.register("b3", port=1)
    with registry.watch("b3") as watch:
        watch.ready()
        first.deregister()
        changes = []
        for change in watch:
            changes.append(change.kind)
            if change.kind == "down":
                break
        assert (watch.source, watch.revision > 0) == ("follower", True)
        assert watch.age <= time.time() - began_s + 1

    assert changes == ["up", "down"]
    assert list(watch) == []


def test_closing_a_watch_ends_iteration_in_another_thread(
    registry: waypost.BlockingRegistry,
) -> None:
    registry.register("b4", port=1)
    watch = registry.watch("b4")
    has_begun = threading.Event()

    def read() -> list[str]:
        kinds = []
        for change in watch:
            kinds.append(change.kind)
            has_begun.set()
        return kinds

    with ThreadPoolExecutor() as threads:
        reading = threads.submit(read)
        assert has_begun.wait(TIMEOUT_S)
        watch.close()
        watch.close()
        assert reading.result(TIMEOUT_S) == ["up"]


def test_client_is_thread_safe(registry: waypost.BlockingRegistry) -> None:
    view = registry.service("b5")
    registry.register("b5", port=9999)

    def work(port: int) -> None:
        for _ in range(5):
            with registry.register("b5", port=port):
                assert port in ports(registry, "b5")
                assert port in {instance.port for instance in view.instances}
                for _ in range(20):
                    with view.call() as instance:
                        assert 1 <= instance.port <= 9999

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(1, 9)))

    assert ports(registry, "b5") == {9999}
    assert all(e.in_flight == 0 for e in view._wrapped().pool.endpoints)


def test_later_registration_of_an_id_supersedes_the_earlier(
    address: str, registry: waypost.BlockingRegistry
) -> None:
    older = registry.register("b6", port=1, id="one")
    with waypost.connect(address, cache_dir=None) as other:
        other.register("b6", port=2, id="one")
        with pytest.raises(Superseded):
            older.set_health("warning")

        assert older.state == "superseded"
        assert isinstance(older.error, Superseded)
        older.deregister()
        assert ports(other, "b6") == {2}


def test_close_deregisters_and_is_idempotent(
    address: str, registry: waypost.BlockingRegistry
) -> None:
    with waypost.connect(address, cache_dir=None) as other:
        registration = other.register("b7", port=1)
        view = other.service("b7")
        assert view.pick().port == 1
        other.close()
        assert ports(registry, "b7") == set()
        with registration:
            pass
        for method in (other.services, other.status, view.pick):
            with pytest.raises(Unavailable, match="closed"):
                method()
    other.close()


def test_invalid_arguments_raise_in_the_calling_thread(
    registry: waypost.BlockingRegistry,
) -> None:
    with pytest.raises(Invalid, match="port"):
        registry.register("b8", port=0)
    with pytest.raises(Invalid, match="service"):
        registry.service("not\na name")
    with pytest.raises(Invalid, match="service"):
        registry.watch("not\na name")


def test_register_without_wait_fails_fast_if_unreachable() -> None:
    with (
        waypost.connect("127.0.0.1:1", cache_dir=None, timeout=3_600) as registry,
        pytest.raises(Unavailable, match=":1: connection refused"),
    ):
        registry.register("b9", port=1, wait=0)


def test_process_exit_deregisters(address: str, registry: waypost.BlockingRegistry) -> None:
    watch = registry.watch("b10")
    watch.ready()
    run_python(
        """
        import sys, waypost
        registry = waypost.connect(sys.argv[1], cache_dir=None).blocking()
        registry.register("b10", port=1)
        """,
        address,
    )

    assert next(watch).kind == "up"
    down = next(watch)
    assert (down.kind, down.record.why) == ("down", "session ended")


def test_client_stays_usable_after_keyboard_interrupt(
    address: str, registry: waypost.BlockingRegistry
) -> None:
    watch = registry.watch("b11")
    watch.ready()
    out = run_python(
        """
        import os, signal, sys, threading, waypost
        with waypost.connect(sys.argv[1], cache_dir=None) as registry:
            with registry.register("b11", port=1):
                try:
                    # The delay lets the signal arrive while the main thread is blocked.
                    threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
                    for change in registry.watch("b11-nothing"):
                        pass
                except KeyboardInterrupt:
                    print("interrupted", len(registry.resolve("b11").instances))
        """,
        address,
    )

    assert out == "interrupted 1\n"
    assert [next(watch).kind, next(watch).record.why] == ["up", "deregistered"]


FORK = """
import os, sys, waypost
registry = waypost.connect(sys.argv[1], cache_dir=None).blocking()
view = registry.service("b12")
with registry.register("b12", port=1) as registration:
    assert view.pick().port == 1
    parent_session = registry.resolve("b12").records[0].session
    child = os.fork()
    if child == 0:
        assert view.pick().port == 1, "the inherited view must reconnect"
        assert next(registry.watch("b12")).kind == "up"
        mine = registry.register("b12", port=2)
        sessions = {r.instance.port: r.session for r in registry.resolve("b12").records}
        assert sessions[1] == parent_session != sessions[2]
        try:
            registration.set_health("critical")
        except waypost.Rejected:
            print("refused", flush=True)
        registry.close()
        registry = None
    else:
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert [i.port for i in registry.resolve("b12").instances] == [1]
        assert registration.state == "registered"
        registration.set_health("warning")
        print("still registered", flush=True)
"""


def test_forked_child_uses_its_own_session(
    address: str, registry: waypost.BlockingRegistry
) -> None:
    watch = registry.watch("b12")
    watch.ready()
    out = run_python(FORK, address)

    assert out == "refused\nstill registered\n"
    changes = [next(watch) for _ in range(5)]
    assert [(c.kind, c.record.instance.port) for c in changes] == [
        ("up", 1),
        ("up", 2),
        ("down", 2),
        ("changed", 1),
        ("down", 1),
    ]
    assert not any(change.record.suspect for change in changes)


def test_forked_child_does_not_keep_a_dead_parent_registered(
    address: str, registry: waypost.BlockingRegistry
) -> None:
    watch = registry.watch("b13")
    program = textwrap.dedent("""
        import os, signal, sys, waypost
        registry = waypost.connect(sys.argv[1], cache_dir=None).blocking()
        registry.register("b13", port=1, ttl=3_600, grace=0)
        if os.fork() == 0:
            sys.stdin.read()
            os._exit(0)
        os.kill(os.getpid(), signal.SIGKILL)
    """)
    watch.ready()

    with Process([sys.executable, "-c", program, address], stdin=subprocess.PIPE):
        assert next(watch).kind == "up"
        down = next(watch)
        assert (down.kind, down.record.why) == ("down", "connection lost")
