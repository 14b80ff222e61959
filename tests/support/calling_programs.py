"""Runs a Python program for which the services ``orders`` (HTTP) and ``echo`` (gRPC) exist."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

from tests.support.grpc_replicas import grpc_replicas
from tests.support.replicas import replicas


async def run_caller(*code: str, packages: Path | None = None, **env: str) -> str:
    """Run pieces of code, which must succeed, in one process. Return the standard error.

    ``$HTTP`` and ``$GRPC`` are the addresses of the instances.
    """
    async with replicas(count=1) as http, grpc_replicas(count=1) as grpc:
        env |= {"HTTP": f"127.0.0.1:{http.ports[0]}", "GRPC": f"127.0.0.1:{grpc.ports[0]}"}
        env.setdefault("WAYPOST", f"static:orders={env['HTTP']},echo={env['GRPC']}")
        paths = os.environ.get("PYTHONPATH"), Path(__file__).parents[2], packages
        env["PYTHONPATH"] = os.pathsep.join(map(str, filter(None, paths)))
        command = [sys.executable, "-c", "\n".join(map(dedent, code))]
        result = await asyncio.to_thread(
            subprocess.run, command, env=os.environ | env, capture_output=True, text=True
        )
    assert result.returncode == 0, result.stderr
    return result.stderr
