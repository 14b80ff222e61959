"""Tests of the client patches that need a process of their own."""

from pathlib import Path

import grpc
import pytest

from tests.support.calling_programs import run_caller
from tests.support.grpc_replicas import grpc_replicas
from tests.support.replicas import certified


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
        assert "waypost._client.calls" not in sys.modules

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


async def test_grpc_channel_keeps_its_credentials(tmp_path: Path) -> None:
    ca, server = (path.read_bytes() for path in certified("echo.waypost", tmp_path))
    program = f"""
        from grpc import secure_channel, ssl_channel_credentials
        import waypost
        waypost.instrument()
        with secure_channel("echo.waypost:443", ssl_channel_credentials({ca!r})) as channel:
            assert channel.unary_unary("/t.T/Get")(b"x") == b"x"
    """

    async with grpc_replicas(count=1, tls=grpc.ssl_server_credentials([(server, server)])) as group:
        await run_caller(program, WAYPOST=f"static:echo=127.0.0.1:{group.ports[0]}")


@pytest.mark.parametrize("is_imported_first", [False, True])
async def test_every_client_works_with_lazy_imports(is_imported_first: bool) -> None:
    errors = await run_caller(
        """
        import sys, waypost

        # httpcore 1.0.9 cannot be imported in this mode, even without Waypost.
        sys.set_lazy_imports_filter(lambda importer, *_: importer != "httpcore")
        """,
        "import httpx2, requests; httpx2.Client, requests.__title__" if is_imported_first else "",
        """
        waypost.instrument()
        from tests.support.unmodified_clients import *
        with waypost.explain() as reports:
            call_blocking(), call_async(), call_grpc()
        assert len(reports) == 9, reports
        """,
        PYTHON_LAZY_IMPORTS="all",
    )

    assert not errors
