"""Tests for multiple sites, using real processes."""

import json
from pathlib import Path

import pytest

from tests.support.namespaces import run_in_namespace
from tests.support.processes import FREE_PORTS, Cli


@pytest.mark.outside_gate("It needs tap devices, which many containers lack.")
@pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="the delay needs tap devices")
def test_calls_survive_loss_of_link_site_and_node() -> None:
    result = run_in_namespace("tests.system.processes.three_sites", "--changes=20", "--cut=6")

    assert result.code == 0
    report = json.loads(result.out)
    assert report["change_ms"]["p0"] >= 50
    assert report["link_cut"]["cached"] == 1
    assert report["link_cut"]["age_s"] >= 6
    for fault in ("link_cut", "site_lost", "node_lost"):
        assert report[fault]["calls"] > report[fault]["failed"] == 0, report


@pytest.mark.parametrize(
    ("site", "message"),
    [
        ("b", "NAME=HOST:PORT"),
        ("dc1=127.0.0.1:1", "--datacenter"),
        ("b=127.0.0.1:1,B=127.0.0.1:2", "twice"),
        ("b=wpt_hidden@127.0.0.1:1", "NAME=@FILE"),
        ("b=@/no/such/file", "cannot be read"),
        ("b.c=127.0.0.1:1", "--site"),
    ],
)
def test_invalid_site_option_is_rejected(tmp_path: Path, site: str, message: str) -> None:
    result = Cli(tmp_path).spawn("serve", *FREE_PORTS, "--site", site)

    assert message in result.err
    assert "hidden" not in result.err
