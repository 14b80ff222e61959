"""Tests for drawing and encoding a history."""

import re
from xml.etree import ElementTree

from simulator.checkers.models import ServicesModel
from simulator.checkers.operations import decode_history, encode_history
from simulator.checkers.timeline import Mark, render_timeline
from simulator.checkers.wgl import check_linearizable
from tests.system.simulator.checkers.histories import op, random_history

HISTORY = [
    op("x", "register", "a", "1", at=(0, 100)),
    op("y", "resolve", result=(("a", "1", "passing"),), at=(10, 20)),
    op("z", "resolve", result=(), at=(30, 40)),
    op("z", "register", "<b>", "2", at=(50, None)),
]


def svg_of(page: str) -> ElementTree.Element:
    match = re.search(r"<svg.*</svg>", page, re.DOTALL)
    assert match is not None
    quoted = re.sub(r" class=(\w+)", r' class="\1"', match[0])
    return ElementTree.fromstring(quoted.replace(' xmlns="http://www.w3.org/2000/svg"', ""))


def test_page_draws_each_operation_and_marks_the_culprit() -> None:
    verdict = check_linearizable(ServicesModel(), HISTORY)

    page = render_timeline("a < b", HISTORY, verdict, [Mark(25, "leader crashed")])

    bars = svg_of(page).findall("g/rect")
    assert [bar.get("class") for bar in bars] == ["write", "read", "culprit", "open"]
    assert "a &lt; b" in page
    assert "leader crashed" in page
    assert "<b>" not in page.split("<svg")[1]
    assert "violation" in page


def test_page_loads_no_external_resources() -> None:
    page = render_timeline("x", HISTORY)

    assert "src=" not in page
    assert "href=" not in page
    assert "<script" not in page


def test_concurrent_operations_get_separate_rows() -> None:
    both = [op("x", "resolve", result=(), at=(0, 10)), op("x", "resolve", result=(), at=(5, 15))]

    bars = svg_of(render_timeline("x", both)).findall("g/rect")

    assert bars[0].get("y") != bars[1].get("y")


def test_bars_are_ordered_by_call_time() -> None:
    history = random_history(4, count=60, clients=4)
    bars = svg_of(render_timeline("x", history)).findall("g/rect")

    starts = [float(bar.get("x") or 0) for bar in bars]
    calls = [each.call for each in history]
    assert sorted(range(60), key=lambda n: calls[n]) == sorted(range(60), key=lambda n: starts[n])


def test_history_round_trips() -> None:
    history = [*random_history(5, count=40, clients=3), *HISTORY]

    assert decode_history(encode_history(history)) == history
