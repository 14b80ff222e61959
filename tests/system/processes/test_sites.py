"""Tests for multiple sites, using real processes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.processes.namespaces import enter


@pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="the delay needs tap devices")
def test_no_call_fails_when_a_link_is_cut_or_a_site_or_one_of_its_nodes_is_lost() -> None:
    done = enter("tests.system.processes.three_sites", ["--changes", "20", "--cut", "6"])

    assert done.returncode == 0
    found = json.loads(done.stdout)
    assert found["change_ms"]["p0"] >= 50
    assert found["link_cut"]["kept"] == 1
    assert found["link_cut"]["age_s"] >= 6
    for fault in ("link_cut", "site_lost", "node_lost"):
        assert found[fault]["calls"] > found[fault]["failed"] == 0, found


@pytest.mark.parametrize(
    ("given", "output"),
    [
        ("b", "NAME=HOST:PORT"),
        ("dc1=127.0.0.1:1", "--datacenter"),
        ("b=127.0.0.1:1,B=127.0.0.1:2", "twice"),
        ("b=wpt_hidden@127.0.0.1:1", "NAME=@FILE"),
        ("b=@/no/such/file", "cannot be read"),
        ("b.c=127.0.0.1:1", "--site"),
    ],
)
def test_a_wrong_site_is_refused_with_a_remedy(given: str, output: str) -> None:
    command = [sys.executable, "-m", "waypost", "serve", "--memory", "--site", given]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)

    assert output in done.stderr
    assert "hidden" not in done.stderr
