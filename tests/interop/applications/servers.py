"""Install third-party servers, and have ``restart.py`` restart them under load."""

import os
from pathlib import Path

import pytest

from tests.support.downloads import from_pypi
from tests.support.namespaces import run_in_namespace

GRADIO = """
import gradio, time

def shout(text):
    time.sleep(1.5)
    return text.upper()

demo = gradio.Interface(shout, "text", "text", api_name="shout")
demo.queue(api_open=True).launch(server_name="0.0.0.0")
"""
FASTMCP = """
import asyncio, fastmcp

server = fastmcp.FastMCP("tools")

@server.tool
async def shout(text: str) -> str:
    await asyncio.sleep(1.5)
    return text.upper()

server.run("http", host="0.0.0.0", stateless_http=True, show_banner=False)
"""


def install(monkeypatch: pytest.MonkeyPatch, requirement: str) -> None:
    directory = from_pypi(requirement)
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
    monkeypatch.setenv("PATH", str(directory / "bin"), prepend=os.pathsep)


def restart(directory: Path, service: str, kind: str, *arguments: str) -> None:
    """Run ``restart.py``. ``kind`` is "hook", "wrapper" or "sessions". ``run`` gets the rest."""
    result = run_in_namespace(f"{__package__}.restart", directory, service, kind, *arguments)
    print(result.out)
    assert result.code == 0
