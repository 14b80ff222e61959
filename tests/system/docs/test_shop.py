"""Run a copy of examples/shop."""

import math
import os
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.downloads import installed
from tests.support.paths import ROOT
from tests.support.processes import Cli, Process

# The shop starts eight programs.
pytestmark = [pytest.mark.prove, pytest.mark.timeout(300)]


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    return Cli(tmp_path)


@pytest.fixture
def shop(cli: Cli) -> Iterator[Process]:
    """Run the shop as the first terminal does, and prepare ``cli`` as the second one."""
    pytest.importorskip("grpc_tools", reason="Install examples/shop/requirements.txt.")
    installed("node", "nodejs")
    copy = cli.directory / "examples/shop"
    shutil.copytree(ROOT / "examples/shop", copy, ignore=shutil.ignore_patterns(".run"))
    cli.env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{cli.env['PATH']}"
    # Run the target's recipe with this interpreter, because make would install packages.
    [recipe] = re.findall(r"exec waypost (up .*)", (ROOT / "Makefile").read_text())
    with cli.start(*recipe.split(), cwd=cli.directory) as process:
        process.expect(lambda: "Orders:" in process.err, "the shop is open", timeout_s=math.inf)
        cli.env["WAYPOST"] = process.wait_for_event("ready")["WAYPOST"]
        yield process
        process.send_signal(signal.SIGINT)
        assert process.wait().code == 0, process


def _start_from_readme(cli: Cli, ending: str) -> Process:
    [command] = re.findall(
        f"`waypost (run .*{ending})`", (ROOT / "examples/shop/README.md").read_text()
    )
    return cli.start(*shlex.split(command), cwd=cli.directory / "examples/shop")


def test_shop_serves_orders(shop: Process, cli: Cli) -> None:
    [old] = (e for e in shop.wait_for_event("ready")["replicas"] if e["name"] == "catalog-2")
    with _start_from_readme(cli, " catalog") as third:
        third.wait_for_stderr("Waypost registered")
        os.kill(old["pid"], signal.SIGTERM)
        shop.wait_for_stderr("catalog-2 has finished.")
        reports = shop.err.count("Orders:")
        shop.expect(lambda: shop.err.count("Orders:") > reports, "it counts the orders again")

    assert re.findall(r"Orders: [1-9]\d* placed, (\d+) failed", shop.err)[-1] == "0"
    assert "Receipt for order" in (cli.directory / "examples/shop/.run/receipts.txt").read_text()
    assert cli.run("export").out.count('mtls = "enforced"') == 4
