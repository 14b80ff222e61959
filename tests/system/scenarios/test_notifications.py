"""A chat gets each problem and its end once, whatever happens to the nodes."""

import re
from pathlib import Path
from typing import Any

import pytest

from tests.virtual import programs
from tests.virtual.deployment import Deployment, advance
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredService, DeclaredWorker
from waypost._base.protocol.problems import NodeProblem
from waypost._client.admin import request_configuration
from waypost._server.config import ServerConfig

pytestmark = pytest.mark.virtual_time


class Chat(programs.Chat):
    """A webhook. The nodes in ``subscribers`` have its URL."""

    subscribers = "abc"

    def take(self) -> list[list[str]]:
        """Return the titles of the problems in each message since the last call."""
        texts, self.texts = self.texts, []
        return [re.findall(r"\n((?:Resolved )?\w+(?: \(.*?\))?)[:.,]", text) for text in texts]


@pytest.fixture
async def chat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Chat:
    chat = Chat(tmp_path / "url")

    def config(**options: Any) -> ServerConfig:
        file = tmp_path / "url" if options["node"].name in chat.subscribers else None
        return ServerConfig(**options | {"notify_url_file": file})

    monkeypatch.setattr(programs, "ServerConfig", config)
    await chat.start()
    return chat


async def declare(deployment: Deployment, *names: str) -> None:
    """Declare exactly these services, which are down because they have no instances."""
    wanted = Apply("git", services=dict.fromkeys(names, DeclaredService()), prunes=True)
    operator = deployment.operator_at(deployment.leader)
    await request_configuration(operator, ConfigurationRequest("apply", wanted))


async def test_problem_is_sent_once_although_each_node_restarts(
    deployment: Deployment, chat: Chat
) -> None:
    await deployment.start_cluster()
    await declare(deployment, "orders")
    await advance(55)
    assert chat.take() == []
    await advance(60)
    assert chat.take() == [["ServiceDown (orders)"]]

    for node in deployment.nodes:
        with deployment.killed(node):
            await advance(20)
        await advance(20)
    await declare(deployment)
    await advance(110)
    assert chat.take() == [["Resolved ServiceDown (orders)"]]


@pytest.mark.outside_gate("Three nodes need long for several virtual minutes.")
async def test_each_side_of_a_partition_sends_one_message(
    deployment: Deployment, chat: Chat
) -> None:
    await deployment.start_cluster()
    await declare(deployment, "orders")
    await advance(115)
    assert chat.take() == [["ServiceDown (orders)"]]

    with deployment.isolated(deployment.nodes[0]):
        await advance(250)
    assert chat.take() == [["NoQuorum"], ["MemberDown (a)"]]
    await advance(120)
    assert chat.take() == [["Resolved NoQuorum", "Resolved MemberDown (a)"]]


async def test_fifty_problems_are_one_message_and_each_has_its_own_end(
    deployment: Deployment, chat: Chat
) -> None:
    await deployment.start_cluster("a")
    names = [f"s{number:02}" for number in range(50)]
    await declare(deployment, *names)
    await advance(120)
    assert len(chat.take()) == 1

    await deployment.restart(deployment.nodes[0])
    await advance(120)
    assert chat.take() == []

    # The status names only five services. One leaves these, and one joins the summary.
    await declare(deployment, *names[1:], "zoo")
    await advance(120)
    titles = {title for message in chat.take() for title in message}
    assert titles == {"ServiceDown (zoo)", "Resolved ServiceDown (s00)"}


async def test_failed_delivery_is_a_problem_and_loses_nothing(
    deployment: Deployment, chat: Chat
) -> None:
    await deployment.start_cluster("a")
    (node,) = deployment.nodes
    chat.status = 500
    await declare(deployment, "orders")
    await advance(120)
    await declare(deployment)
    await advance(90)
    (failure,) = node.failures()
    assert "responded with 500" in failure

    chat.status = 200
    await advance(140)
    assert chat.take() == [["Resolved ServiceDown (orders)"]]
    assert node.failures() == []


@pytest.mark.outside_gate("Three nodes need long for several virtual minutes.")
async def test_another_node_sends_if_the_sender_cannot_reach_the_chat(
    deployment: Deployment, chat: Chat
) -> None:
    chat.subscribers = "ab"
    await deployment.start_cluster()
    first, second, _ = deployment.nodes
    await deployment.restart(second)  # The first node has now run longest.
    deployment.world.network.cut([first.machine], [chat.machine])
    await declare(deployment, "orders")
    await advance(200)

    assert chat.take() == [["ServiceDown (orders)"]]
    await advance(300)
    assert chat.take() == [["NotificationsFailing (a)"]]


@pytest.mark.outside_gate("Three nodes need long for several virtual minutes.")
async def test_node_ends_its_failure_after_another_has_delivered(
    deployment: Deployment, chat: Chat
) -> None:
    await deployment.start_cluster()
    chat.status = 500
    await declare(deployment, "orders")
    await advance(130)
    chat.status = 200
    await advance(60)

    messages = chat.take()
    assert messages[0] == ["ServiceDown (orders)"]
    assert messages[1:] in ([[]], [[], []])  # The notes of the other nodes that have failed.
    assert not any("not delivered" in str(node.failures()) for node in deployment.nodes)


async def test_restarts_do_not_end_a_problem_with_a_long_grace(
    deployment: Deployment, chat: Chat
) -> None:
    await deployment.start_cluster("a")
    wanted = Apply("git", workers={"beat": DeclaredWorker(singleton=True)})
    operator = deployment.operator_at(deployment.leader)
    await request_configuration(operator, ConfigurationRequest("apply", wanted))
    await advance(160)
    assert chat.take() == [["WorkerDown (beat)"]]

    for _ in range(3):
        await deployment.restart(deployment.nodes[0])
        await advance(50)
    await advance(100)
    assert chat.take() == []


async def test_problem_without_a_delay_is_sent_if_it_ends_between_two_rounds(
    deployment: Deployment, chat: Chat
) -> None:
    await deployment.start_cluster("a")
    problems = list[NodeProblem]()
    deployment.nodes[0].server.node.problems.add(lambda: problems)
    await advance(32)

    problems.append(NodeProblem("RolloutRolledBack", "warning", "Rolled back.", service="web"))
    await advance(3)
    problems.clear()
    await advance(150)

    assert chat.take() == [["RolloutRolledBack (web)"], ["Resolved RolloutRolledBack (web)"]]


async def test_problem_that_changes_its_kind_has_not_ended(
    deployment: Deployment, chat: Chat
) -> None:
    await deployment.start_cluster("a")
    problems = [NodeProblem("JobFailed", "error", "It failed.", "report")]
    deployment.nodes[0].server.node.problems.add(lambda: problems)
    await advance(100)
    problems[0] = NodeProblem("JobOverdue", "error", "It hangs.", "report")
    await advance(150)

    assert chat.take() == [["JobFailed (report)"], ["JobOverdue (report)"]]


async def test_one_node_with_the_option_speaks_for_all_on_etcd(
    deployment: Deployment, chat: Chat
) -> None:
    chat.subscribers = "c"
    await deployment.start_cluster(engine="etcd")
    first = deployment.nodes[0]
    first.server.node.problems.add_permanent(NodeProblem("AuditLogFailing", "error", "Full."))
    await advance(110)
    assert chat.take() == [["AuditLogFailing (a)"]]


@pytest.mark.outside_gate("Three nodes need long for several virtual minutes.")
async def test_problem_of_a_node_that_is_down_has_not_ended(
    deployment: Deployment, chat: Chat
) -> None:
    await deployment.start_cluster()
    first = deployment.nodes[0]
    first.server.node.problems.add_permanent(NodeProblem("AuditLogFailing", "error", "Full."))
    await advance(110)
    assert chat.take() == [["AuditLogFailing (a)"]]

    with deployment.killed(first):
        await advance(120)
        assert chat.take() == []
    await advance(100)
    assert chat.take() == [["Resolved AuditLogFailing (a)"]]
