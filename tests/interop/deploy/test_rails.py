"""Checks a real Rails application that has ``force_ssl`` and a list of hosts."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.mutual_tls import Mesh
from tests.support.ports import free_port
from tests.support.waiting import poll_until

pytestmark = [
    pytest.mark.outside_gate("It needs a large runtime that the gate does not install."),
    pytest.mark.skipif(
        not (shutil.which("puma") and shutil.which("rails")),
        reason="needs Rails (apt-get install puma ruby-railties)",
    ),
]

APPLICATION = """
require "logger"
require "rails"
require "action_controller/railtie"

class Shop < Rails::Application
  config.root = __dir__
  config.eager_load = false
  config.logger = Logger.new(nil)
  config.secret_key_base = "only for this test"
  config.force_ssl = true
  config.hosts = ["shop.invalid"]
  routes.append { get "/up", to: proc { [200, {}, ["up"]] } }
end

Shop.initialize!
run Shop
"""
SERVICES = """
[services.shop]
{mtls}

[services.shop.run]
command = "puma --environment production --bind tcp://127.0.0.1:$PORT"
port = {port}
check = "http=/up"
check_interval = "1s"
check_header = {{ {headers} }}
"""


@pytest.fixture
def mesh(tmp_path: Path) -> Iterator[Mesh]:
    with Mesh(tmp_path) as mesh:
        mesh.allow("shop")
        yield mesh


@pytest.mark.parametrize("mtls", ["", 'mtls = "optional"'], ids=["plain", "mtls"])
@pytest.mark.parametrize(
    ("headers", "status", "phrases"),
    [
        ("", "critical", ["403", "sent the host ", "check_header to Host="]),
        ('Host = "$SITE"', "critical", ["301", "host shop.invalid,", "X-Forwarded-Proto=https"]),
        ('Host = "$SITE", X-Forwarded-Proto = "https"', "passing", ["200"]),
    ],
    ids=["hosts", "force_ssl", "both headers"],
)
def test_failing_check_names_the_header_that_rails_needs(
    mesh: Mesh, mtls: str, headers: str, status: str, phrases: list[str]
) -> None:
    (mesh.directory / "config.ru").write_text(APPLICATION)
    file = mesh.directory / "services.toml"
    file.write_text(SERVICES.format(mtls=mtls, port=free_port(), headers=headers))

    process = mesh.start("shop", "run", "shop", "--file", str(file), SITE="shop.invalid")
    process.wait_for_stderr("registered")

    def output() -> str:
        (state,) = json.loads(mesh.run("describe", "shop"))["checks"]
        has_response = state["status"] == status and phrases[0] in state["output"]
        return state["output"] if has_response else ""

    text = poll_until(output, f"the check is {status}")
    for phrase in phrases:
        assert phrase in text
    if status == "critical":
        process.wait_for_stderr(phrases[-1])
