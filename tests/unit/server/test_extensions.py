"""A node serves and imports an extension only if ``--with`` names it.

These tests cover whichever folders ``_compat/`` has, and pass without any.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.nodes import running_server, secured_config
from tests.support.secured import allow, bearer
from waypost._base.extensions import apis, extensions

ON_HTTP_PORT = [name for name, each in apis().items() if each.path]


@pytest.mark.parametrize("name", ON_HTTP_PORT)
async def test_disabled_api_gets_501_and_names_the_switch(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    extension = apis()[name]
    expected = f"The {extension.title} API is disabled. Start the nodes with '--with {name}'."
    async with running_server() as server:
        for method in "GET", "PUT", "POST", "DELETE":
            response = await server.request(f"/{extension.path}/any/path", 501, method=method)
            assert expected in response.text
    assert sum(expected in message for message in caplog.messages) == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ON_HTTP_PORT)
async def test_disabled_api_gets_501_with_any_token_or_none(name: str, tmp_path: Path) -> None:
    async with running_server(secured_config(tmp_path)) as server:
        tokens = await allow(server, "ann", admin=True), await allow(server, "web"), "unknown"
        for headers in {}, *map(bearer, tokens):
            for method in "GET", "PUT":
                path = f"/{apis()[name].path}/any/path"
                response = await server.request(path, 501, method=method, headers=headers)
                assert f"'--with {name}'" in response.text


@pytest.mark.slow
@pytest.mark.parametrize("name", ON_HTTP_PORT)
async def test_suggested_switch_keeps_the_enabled_apis(name: str) -> None:
    others = tuple(each for each in apis() if each != name)
    async with running_server(apis=others) as server:
        response = await server.request(f"/{apis()[name].path}/any/path", 501)

    assert f"'--with {','.join((*others, name))}'" in response.text


async def test_default_node_opens_no_port_of_an_extension() -> None:
    async with running_server() as server:
        assert server.addresses.keys() == {"native", "http"}


@pytest.mark.slow
def test_default_node_imports_only_the_declarations_of_the_extensions() -> None:
    program = """if True:
        import http.client, sys
        from waypost._base.extensions import apis
        from waypost._server.app import ServerThread
        from waypost._server.config import ServerConfig

        thread = ServerThread(ServerConfig(native_port=0, http_port=0, dns_port=0)).start()
        for path in "metrics", "api/v1/status", *(f"{each.path}/a" for each in apis().values()):
            client = http.client.HTTPConnection(thread.server.http_address)
            client.request("GET", f"/{path}")
            client.getresponse().read()
        thread.stop()
        print(*(name for name in sys.modules if name.startswith("waypost._compat.")))
    """

    imported = subprocess.check_output([sys.executable, "-c", program], text=True).split()

    assert set(imported) <= {f"waypost._compat.{name}" for name in extensions()}
