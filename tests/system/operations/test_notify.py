"""``waypost doctor --notify`` tests the delivery from every node."""

import asyncio

from tests.support.webhooks import SECRET, receiving
from tests.system.operations.failures import Lab
from waypost._cli import exits


async def test_each_node_sends_a_test_once_its_file_exists(lab: Lab) -> None:
    file = lab.folder / "url"
    nodes = await asyncio.to_thread(lab.cluster, "--notify-url-file", str(file))

    code, report = await asyncio.to_thread(lab.run, nodes[0], "doctor", "--notify", "--json")
    assert code == 5
    assert ["No such file" in finding["what"] for finding in report["findings"]] == [True] * 3

    async with receiving() as hook:
        file.write_text(hook.url)
        code, _ = await asyncio.to_thread(lab.run, nodes[0], "doctor", "--notify")

    assert code == 0
    assert len({body["text"] for body in hook.bodies}) == 3
    assert not any(SECRET in node.log.read_text() for node in nodes)


def test_test_needs_an_admin_and_a_node_with_the_option(lab: Lab) -> None:
    node = lab.secured()

    code, report = lab.run(node, "doctor", "--notify", "--json")
    assert code == 5
    assert [finding["state"] for finding in report["findings"]] == ["note", "bad"]

    _, viewer = lab.run(node, "allow", "bob", "--viewer")
    code, _ = lab.run(node, "doctor", "--notify", "--cluster", viewer.strip())
    assert code == exits.REFUSED
