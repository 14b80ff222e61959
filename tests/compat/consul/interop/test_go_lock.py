"""The ``api.Lock`` of Consul's Go client and a native lock exclude each other."""

import os
from pathlib import Path

import pytest

import waypost
from tests.support.clients.consul.programs import HERE
from tests.support.clients.program import Program
from tests.support.downloads import go_program
from tests.support.nodes import server_in_thread
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost.errors import LockBusy

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),
]


def test_lock_passes_between_go_and_python(tmp_path: Path) -> None:
    command = [go_program(HERE / "go_lock.go", "github.com/hashicorp/consul/api@v1.35.0"), "leader"]
    with server_in_thread() as thread, waypost.connect(thread.server.native_address) as client:
        env = os.environ | {"CONSUL_HTTP_ADDR": thread.server.http_address}
        sessions = thread.server.node.catalog.lock_sessions
        with Program(tmp_path / "go", command, env=env, is_interactive=True) as go:
            for has_value in False, True:  # A value keeps the key, with its large LockIndex.
                with client.lock("leader", wait=TIMEOUT_S):
                    if has_value:
                        client.put_key("leader", "python")
                    assert go.command("try") is False
                    go.process.write_line("lock")
                    poll_until(lambda: len(sessions) >= 2)

                assert go.read_line().strip() == "true"
                with pytest.raises(LockBusy), client.lock("leader", wait=0):
                    pass
                assert go.command("unlock") is True
