"""Run a copy of examples/shop."""

import math
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import httpx
import pytest

from tests.support.downloads import installed
from tests.support.namespaces import private_loopback
from tests.support.paths import ROOT
from tests.support.processes import Process, run_process
from tests.support.waiting import poll_until

# The shop starts eleven processes.
pytestmark = [pytest.mark.prove, pytest.mark.timeout(300)]


@pytest.fixture(autouse=True)
def _private_ports() -> Iterator[None]:
    with private_loopback():  # The shop has fixed ports.
        yield


@pytest.fixture
def shop(tmp_path: Path, has_node: bool) -> Iterator[Path]:
    """Run the shop as the first terminal does, and return the directory with its logs."""
    pytest.importorskip("grpc_tools", reason="Install examples/shop/requirements.txt.")
    copy = tmp_path / "examples/shop"
    shutil.copytree(ROOT / "examples/shop", copy, ignore=shutil.ignore_patterns(".run"))
    # Run the target's recipe with this interpreter, because make would install packages.
    assert "/python examples/shop/shop.py up\n" in (ROOT / "Makefile").read_text()
    up = [sys.executable, "examples/shop/shop.py", "up"]
    path = Path(installed("node", "nodejs")).parent if has_node else tmp_path
    with Process(up, cwd=tmp_path, env=os.environ | {"PATH": str(path)}) as process:
        try:
            _log_in(process)
            assert ("runs without shipping" in process.out) != has_node
            yield copy / ".run"
            groups = [int(path.read_text()) for path in copy.glob(".run/*.pid")]
        finally:
            process.send_signal(signal.SIGINT)
            result = process.wait()

    assert result.code == 0, result
    assert not (copy / ".run").exists()
    sessions = subprocess.check_output(["ps", "-e", "-o", "sid=,stat="], text=True).splitlines()
    assert [s for s in sessions if int(s.split()[0]) in groups and "Z" not in s] == []


@pytest.mark.parametrize("has_node", [True, False])
def test_shop_serves_orders(shop: Path, tmp_path: Path) -> None:
    readme = (ROOT / "examples/shop/README.md").read_text()
    [commands] = re.findall(r"(?ms)^```sh\n(.*?)^```", readme)
    receipt = f"until grep -q 'Receipt for order' {shop}/receipts-1.log; do sleep 1; done\n"

    with Process(["bash", "-ec", receipt + commands], cwd=tmp_path, own_group=True) as shell:
        shell.expect(lambda: "Orders:" in shell.out, "it counts the orders", timeout_s=math.inf)
        result = shell.wait()

    assert re.search(r"Orders: [1-9]\d* placed, 0 failed", result.out), result


@pytest.mark.parametrize("has_node", [True])
def test_shipping_fee_follows_the_prices_of_a_lane(shop: Path) -> None:
    script = f"source {shop}/env; shop start catalog --version half-price --lane sale; shop url"
    result = run_process(["bash", "-ec", script])
    assert result.code == 0, result

    def price_of_two_teapots(**headers: str) -> int:
        url, order = f"{result.out.split()[-1]}/orders/{uuid4()}", {"product": 2, "quantity": 2}
        return int(httpx.put(url, json=order, headers=headers, timeout=30).json()["cents"])

    assert price_of_two_teapots() == 5800
    poll_until(
        lambda: price_of_two_teapots(baggage="waypost-lane=sale") == 2900 + 490,
        "the halved price is too low for free shipping",
    )


def test_shop_names_a_port_that_is_in_use(tmp_path: Path) -> None:
    shutil.copytree(
        ROOT / "examples/shop", tmp_path / "shop", ignore=shutil.ignore_patterns(".run")
    )
    up = [sys.executable, "shop/shop.py", "up"]

    with socket.create_server(("127.0.0.1", 19302)):
        result = run_process(up, cwd=tmp_path)

    assert result.code == 1
    assert "127.0.0.1:19302 because it is in use" in result.err


def _log_in(shop: Process) -> None:
    """Wait for the shop to open, and check that its console needs the printed token."""
    shop.expect(lambda: "Ctrl-C" in shop.out, "the shop is open", timeout_s=math.inf)
    printed = shop.out
    [console], [token] = re.findall(r"http://\S+", printed), re.findall(r"wpt_\w+", printed)
    assert httpx.get(f"{console}api/v1/services").status_code == 401
    headers = {"X-Waypost-Console": "1"}
    login = httpx.post(f"{console}api/v1/session", json={"token": token}, headers=headers)
    assert login.is_success, login.text
