"""The list of problems reports its own failures, and logs each change once."""

import asyncio

import pytest

from tests.support.waiting import wait_until
from waypost._protocol.problems import NodeProblem
from waypost._server.features.diagnostics.monitor import WINDOW_NS, RecentIncrease
from waypost._server.runtime.problems import STARTING_NS, Problems
from waypost._server.runtime.ticker import Ticker


def test_lasting_problem_is_logged_once_and_a_brief_one_never(
    caplog: pytest.LogCaptureFixture,
) -> None:
    problems, current = Problems(0), list[NodeProblem]()
    problems.add(lambda: current)

    for second, is_broken in enumerate([1, 0, 0, 1, 1, 1, 0, 1, 0, 0, 0]):
        current[:] = [NodeProblem("MemberDown", "error", f"Down at {second}.", "b")] * is_broken
        problems.tick(STARTING_NS + second * 10**9)

    assert caplog.messages == ["MemberDown: Down at 4.", "Resolved MemberDown: b."]


def test_private_problems_are_hidden_on_request() -> None:
    problems = Problems(0)
    problems.add(lambda: [NodeProblem("ServiceDown", "warning", "secret")], is_private=True)

    assert (len(problems.current()), problems.current(with_private=False)) == (1, [])


def test_check_that_fails_is_a_problem() -> None:
    problems = Problems(0)
    problems.add(lambda: [NodeProblem("SlowDisk", "warning", f"{1 / 0} ms")])

    assert [(each.kind, each.severity) for each in problems.current()] == [
        ("ComponentDown", "error")
    ]


async def test_crashed_task_is_a_problem_but_a_canceled_one_is_not() -> None:
    async def crash() -> None:
        raise KeyError

    problems = Problems(0)
    crashed = problems.watch(asyncio.create_task(crash()), "first task")
    canceled = problems.watch(asyncio.create_task(asyncio.sleep(60)), "second task")
    canceled.cancel()
    await asyncio.wait([crashed, canceled])

    assert [each.subject for each in problems.current()] == ["first task"]


async def test_ticker_survives_an_exception_and_reports_it() -> None:
    work: dict[str, None] = {}
    ticker = Ticker(lambda: work["item"], lambda _: None)
    ticker.start()

    await wait_until(ticker.problems, "the failure is reported")
    work["item"] = None
    await wait_until(lambda: not ticker.problems(), "the problem is resolved")
    ticker.stop()


def test_increase_is_forgotten_after_the_window() -> None:
    counter = [0]
    increase = RecentIncrease(lambda: counter[0])
    increase.update(0)
    counter[0] = 7
    assert increase.update(WINDOW_NS // 2) == 7
    counter[0] = 9

    assert increase.update(WINDOW_NS) == 9
    assert increase.update(2 * WINDOW_NS) == 2
    assert increase.update(3 * WINDOW_NS) == 0
