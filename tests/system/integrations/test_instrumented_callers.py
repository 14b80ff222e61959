"""Tests of the client patches that need a process of their own."""

from tests.support.calling_programs import run_caller


async def test_nothing_starts_before_the_first_call_by_name() -> None:
    errors = await run_caller("""
        import os, sys, threading, waypost
        waypost.instrument()
        from tests.support.unmodified_clients import *

        url = f"http://{os.environ['HTTP']}/orders.waypost"
        heads = call_blocking(url) | call_async(url)
        assert b"waypost-service" not in b"".join(heads.values())
        assert threading.active_count() == 1
        call_grpc(os.environ["GRPC"])
        assert "waypost.integrations._outbound" not in sys.modules

        with waypost.explain() as reports:
            call_blocking(), call_async(), call_grpc(), call_grpc("dns:///Echo.waypost.")
        assert len(reports) == 11, reports
    """)

    assert "Waypost" not in errors


async def test_gevent_can_patch_later() -> None:
    errors = await run_caller("""
        import sys, waypost
        waypost.instrument()
        assert "ssl" not in sys.modules
        import gevent.monkey
        gevent.monkey.patch_all(aggressive=False)  # httpcore imports Trio, which needs epoll.
        from tests.support.unmodified_clients import call_blocking
        gevent.joinall([gevent.spawn(call_blocking) for _ in range(3)], raise_error=True)
    """)

    assert not errors
