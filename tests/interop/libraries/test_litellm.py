"""Runs docs/integrations/litellm.md with LiteLLM and two llama.cpp servers."""

import asyncio
import os
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx2
import openai
import pytest

from tests.interop.deploy.fleet import START_TIMEOUT_S, Fleet, fleet
from tests.interop.deploy.llama import server_command, write_model
from tests.support.clients.program import Program
from tests.support.downloads import from_conda, from_pypi
from tests.support.network_guard.plugin import guard_environment
from tests.support.pages import Page
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),  # The first test installs the programs.
]
PAGE = Page("litellm.md")
VERSION = "1.117.1"
TEXT = "a" * 5
"""The test model's response to the page's requests."""
_PRINT_STREAM = 'print("".join(chunk.choices[0].delta.content or "" for chunk in response))'
_PRINT_MESSAGE = "print(response.choices[0].message.content)"
_BLOCKING, _ASYNC = PAGE.files["blocking.py"], PAGE.files["streaming.py"]
PROGRAMS = {
    "blocking": _BLOCKING,
    "blocking stream": _BLOCKING.replace("max_tokens", "stream=True, max_tokens").replace(
        _PRINT_MESSAGE, _PRINT_STREAM
    ),
    "async": _ASYNC.replace("stream=True,", "")
    .replace("async for chunk in stream", "for chunk in [stream]")
    .replace(".delta.", ".message."),
    "async stream": _ASYNC,
}


@pytest.fixture(scope="module")
def packages() -> Path:
    assert f"LiteLLM {VERSION}" in PAGE.text
    directory = from_pypi(f"litellm[proxy]=={VERSION}")
    # As a namespace package, LiteLLM's OpenTelemetry would mix with the newer one of the tests.
    (directory / "opentelemetry/__init__.py").touch()
    return directory


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> str:
    write_model(model := tmp_path_factory.mktemp("model") / "model.gguf")
    command = [from_conda("llama-server", "llama.cpp=*=cpu*"), *server_command(model, 8000)[1:]]
    return f"waypost run orders --port 8000 --load-from /metrics -- {shlex.join(command)}"


@asynccontextmanager
async def models(server: str, count: int) -> AsyncIterator[Fleet]:
    """Start the servers, and write the page's files. A fleet's service is named "orders"."""
    async with fleet(server, count) as servers:
        for name, content in (PAGE.files | PROGRAMS).items():
            (servers.folder / name).write_text(content.replace("//llm/", "//orders/"))
        yield servers


def environment(servers: Fleet, packages: Path) -> dict[str, str]:
    return guard_environment(packages) | {
        "WAYPOST": servers.address,
        "HOME": str(servers.folder),
        "PATH": f"{packages / 'bin'}{os.pathsep}{os.defpath}",
        "LITELLM_LOCAL_MODEL_COST_MAP": "True",  # LiteLLM would download its price list.
        "LITELLM_MASTER_KEY": "sk-only-for-this-test",
    }


@pytest.mark.parametrize("program", PROGRAMS)
async def test_sdk_calls_by_name(program: str, server: str, packages: Path) -> None:
    """LiteLLM 1.117.1 ignores ``shared_session=`` for streams, and caches its first client."""
    async with models(server, 1) as servers:
        output = await asyncio.to_thread(
            subprocess.check_output,
            [sys.executable, program],
            cwd=servers.folder,
            env=environment(servers, packages),
            text=True,
        )

    assert output.strip() == TEXT


@pytest.mark.blocked_hosts("orders")  # The page mentions this lookup.
async def test_proxy_follows_a_replaced_server(server: str, packages: Path) -> None:
    (port,) = free_ports(1)
    command = PAGE.command("litellm --config").replace("4000", f"{port} --host 127.0.0.1")
    request = {
        "model": "my-model",
        "messages": [{"role": "user", "content": "Hi"}],
        "max_tokens": 5,
    }
    async with (
        models(server, 2) as servers,
        openai.AsyncOpenAI(
            base_url=f"http://127.0.0.1:{port}/v1",
            api_key=environment(servers, packages)["LITELLM_MASTER_KEY"],
            max_retries=0,
            http_client=httpx2.AsyncClient(),
        ) as client,
    ):
        first, second = servers.ports
        await servers.stop(second)
        folder = servers.folder / "proxy"
        command = command.replace("litellm.yaml", str(servers.folder / "litellm.yaml"))
        with Program(folder, command.split(), env=environment(servers, packages)) as proxy:
            await wait_until(
                lambda: "Uvicorn running" in proxy.whole_log(), timeout_s=START_TIMEOUT_S
            )
            stream = await client.chat.completions.create(**request, stream=True)
            assert "".join([chunk.choices[0].delta.content or "" async for chunk in stream]) == TEXT

            await servers.start(second)
            await servers.stop(first)
            response = await client.chat.completions.create(**request)

            assert response.choices[0].message.content == TEXT
