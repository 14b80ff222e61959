"""A process that starts during an outage knows the namespace of its credential."""

from pathlib import Path

from msgspec.structs import replace

import waypost
from tests.support.nodes import running_server
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._client.registry import core_of
from waypost._client.settings.namespace import RememberedNames


async def test_first_namespace_does_not_make_earlier_tokens_unknown(tmp_path: Path) -> None:
    async with running_server() as server, waypost.connect(str(server.native_address)) as registry:
        await registry.status()
        connection = core_of(registry).channel.connection
        assert connection is not None
        plain = connection.welcome
    path, address = tmp_path / "names", parse_connection_string("127.0.0.1:1")
    earlier, staging, unknown = (replace(address, token=each) for each in "abc")

    in_staging = replace(plain, has_namespaces=True, namespace="staging")
    for credential, welcome in (earlier, plain), (staging, in_staging):
        names = RememberedNames(path)
        names.remember(credential, welcome)
        names.write()

    recalled = map(RememberedNames(path).recall, (earlier, staging, unknown))
    assert list(recalled) == ["", "staging", None]
