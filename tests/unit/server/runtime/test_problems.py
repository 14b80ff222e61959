"""The list of problems reports its own failures, and logs each change once."""

import asyncio
import socket
import ssl
from collections.abc import Iterable

import pytest
import uvloop

from tests.support.waiting import wait_until
from waypost._base.protocol.problems import NodeProblem
from waypost._server.features.diagnostics.monitor import WINDOW_NS, RecentIncrease
from waypost._server.runtime.problems import (
    ITEMIZED_MAX,
    NAMES_MAX,
    STARTING_NS,
    Problems,
    Shows,
    per_service,
)


def test_lasting_problem_is_logged_once_and_a_brief_one_never(
    caplog: pytest.LogCaptureFixture,
) -> None:
    problems, current = Problems(0), list[NodeProblem]()
    problems.add(lambda: current)

    for second, is_broken in enumerate([1, 0, 0, 1, 1, 1, 0, 1, 0, 0, 0]):
        current[:] = [NodeProblem("MemberDown", "error", f"Down at {second}.", "b")] * is_broken
        problems.tick(STARTING_NS + second * 10**9)

    assert caplog.messages == ["MemberDown: Down at 4.", "Resolved MemberDown: b."]


def down(name: str, cause: str = "lost", kind: str = "ServiceDown") -> NodeProblem:
    return NodeProblem(kind, "error", cause, cause, name, scope="clients")


def member(kind: str, subject: str) -> NodeProblem:
    return NodeProblem(kind, "error", "", subject)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (down("web"), down("web", "crashed")),
        (down(""), down("web")),
        (down("web", "impaired", "ServiceDegraded"), down("web")),
        (down("web", "", "CallsFailing"), down("web")),
        (down("web"), member("NoQuorum", "")),
        (down("", "silent agents", "AgentDown"), down("", "gone agents", "AgentDown")),
        (member("MemberBehind", "b at b:1"), member("MemberDown", "b at b:1")),
        (member("MemberDown", "b at b:1"), member("MemberDown", "b at b:1, seen from c at c:1")),
    ],
)
def test_problem_whose_cause_changes_has_not_ended(first: NodeProblem, second: NodeProblem) -> None:
    problems, current = Problems(0), list[NodeProblem]()
    problems.add(lambda: current)

    for step, found in enumerate([[first]] * 3 + [[second]] * 5):
        current[:] = found
        problems.tick(STARTING_NS + step * 10**9)
    events = [(each.problem, each.is_resolved) for each in problems.recent(0)]
    assert events == [(first, False), (second, False)]

    current.clear()
    for step in 8, 9:
        problems.tick(STARTING_NS + step * 10**9)
    resolved = {each.problem.kind for each in problems.recent(0) if each.is_resolved}
    assert resolved == {first.kind, second.kind}


def test_service_that_moves_into_a_summary_is_not_resolved(
    caplog: pytest.LogCaptureFixture,
) -> None:
    problems, names = Problems(0), ["web", "www"]
    problems.add_filtered(
        lambda shows, _: per_service(
            "ServiceDown", "error", "", "{0}.", dict.fromkeys(filter(shows, names), "")
        )
    )

    for step in range(8):
        if step == 3:
            names[:] = [*"abcdefg", "web"]
        problems.tick(STARTING_NS + step * 10**9)

    assert [each for each in caplog.messages if "Resolved" in each] == [
        "Resolved ServiceDown: www."
    ]


def test_itemizing_examines_each_service_once() -> None:
    problems = Problems(0)
    names = [f"s{number:03}" for number in range(ITEMIZED_MAX + 10)]
    examined = list[str]()

    def finder(shows: Shows, _: Shows | None) -> Iterable[NodeProblem]:
        examined.extend(names)
        notes = dict.fromkeys(filter(shows, names), "")
        return per_service("ServiceDown", "error", "", "{0}.", notes)

    problems.add_filtered(finder)

    assert [problem.service for problem in problems.itemized()] == [*names[:ITEMIZED_MAX], ""]
    assert len(examined) == len(names)
    assert len(problems.current()) == NAMES_MAX + 1


def test_private_problems_are_hidden_on_request() -> None:
    problems = Problems(0)
    problems.add(lambda: [NodeProblem("ServiceDown", "warning", "secret")], is_private=True)

    assert (len(problems.current()), problems.current(with_private=False)) == (1, [])


def test_problems_of_services_are_not_those_of_the_registry() -> None:
    notes = {f"s{number}": "" for number in range(NAMES_MAX + 1)}

    problems = per_service("ServiceDegraded", "error", "", "{0} is degraded.", notes)

    assert [each.scope for each in problems] == ["clients"] * len(notes)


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


def test_repeated_crash_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    problems = Problems(0)

    assert [problems.guard(int, text) for text in ("x", "y", "1")] == [False, False, True]
    assert caplog.text.count("Traceback") == len(problems.current()) == 1


async def test_loop_error_is_a_problem_unless_an_outage_explains_it() -> None:
    problems = Problems(0)
    for count, error in enumerate((OSError(), KeyError())):
        problems.handle_loop_error(asyncio.get_running_loop(), {"exception": error})
        assert len(problems.current()) == count


@pytest.mark.parametrize(("writer", "count"), [("tls", 0), ("callback", 1)])
def test_write_to_a_closed_connection_is_a_problem_only_in_a_callback(
    writer: str, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    """In uvloop 0.24, ``sslproto.pyx`` writes without checking that the connection is open."""
    problems = Problems(0)

    async def write_after_the_end(connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(problems.handle_loop_error)
        transport, protocol = await loop.create_connection(asyncio.Protocol, sock=connection)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

        async def write() -> None:
            if writer == "tls":
                await loop.start_tls(transport, protocol, tls, server_hostname="peer")
            else:
                loop.call_soon(lambda: transport.write(b"late"))

        task = loop.create_task(write())
        transport.abort()
        await wait_until(lambda: "RuntimeError" in caplog.text, "the error is logged")
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    near, far = socket.socketpair()
    with near, far:
        uvloop.run(write_after_the_end(near))

    assert len(problems.current()) == count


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
