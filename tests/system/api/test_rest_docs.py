"""Check the examples in docs/integrations/http.md against a running node."""

import asyncio
import os
import re
import sys
from pathlib import Path

from tests.support.nodes import running_server
from tests.support.paths import ROOT
from tests.support.ports import free_port

PAGE = (ROOT / "docs/integrations/http.md").read_text()
_EXAMPLE = re.compile(r"^\$ ((?:[^\n]*\\\n)*[^\n]*)\n(.*?)(?=^\$ |\Z)", re.DOTALL | re.MULTILINE)
_BOOKMARK = re.compile(r"event: bookmark\nid: \d+\ndata: .*\n\n")
"""A node can send a bookmark at any time, so the page cannot show where one appears."""


def examples(text: str) -> list[tuple[str, str]]:
    """Return each command with its expected output."""
    blocks = re.findall(r"```console\n(.*?)```", text, re.DOTALL)
    return [example for block in blocks for example in _EXAMPLE.findall(block)]


def pattern_of(expected: str) -> re.Pattern[str]:
    """Compile an expected output, in which whitespace is ignored and ``...`` matches anything."""
    parts = re.sub(r"\s", "", expected).split("...")
    return re.compile(".*?".join(map(re.escape, parts)), re.DOTALL)


async def run_examples(text: str, directory: Path) -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "no_proxy": "*"}
    unused_port = free_port()
    assert len(examples(text)) > 3
    for command, expected in examples(re.sub(r"\b8000\b", str(unused_port), text)):
        process = await asyncio.create_subprocess_shell(
            command, stdout=asyncio.subprocess.PIPE, env=environment, cwd=directory
        )
        printed = _BOOKMARK.sub("", (await process.communicate())[0].decode())
        assert pattern_of(expected).fullmatch(re.sub(r"\s", "", printed)), f"$ {command}\n{printed}"


async def test_examples_for_an_open_registry(tmp_path: Path) -> None:
    async with running_server() as server:
        await run_examples(PAGE.replace("localhost:8500", server.http_address), tmp_path)
