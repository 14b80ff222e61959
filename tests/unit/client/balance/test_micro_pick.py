"""Tests for the output format of the pick benchmark."""

import json
import sys
from functools import partial

import pytest

from benchmarks import micro_pick
from waypost._client.balance.policy_names import POLICIES

pytestmark = pytest.mark.slow


def test_output_to_pipe_is_json(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["micro_pick.py"])
    monkeypatch.setattr(micro_pick, "SIZES", (3,))
    monkeypatch.setattr(micro_pick, "best", partial(micro_pick.best, repeats=5, times=100))

    micro_pick.main()

    printed = json.loads(capsys.readouterr().out)
    assert [figure["policy"] for figure in printed["figures"]] == list(POLICIES)
    assert all(figure["pick_ns"] > 0 and figure["call_ns"] > 0 for figure in printed["figures"])
