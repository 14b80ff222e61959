"""Processing load reports uses a bounded share of a node's capacity."""

from unittest.mock import Mock

import msgspec
import pytest

from tests.support.waiting import wait_until
from waypost._server.features.traffic.load_rounds import FRAMES_PER_S, LoadRounds
from waypost.model import LoadReport

pytestmark = pytest.mark.slow


async def test_rounds_slow_down_and_equal_weights_are_not_sent() -> None:
    peers, reported, relayed = Mock(), [], []
    peers.channel().broadcast = lambda body: relayed.extend(msgspec.msgpack.decode(body))
    rounds = LoadRounds(lambda: Mock(find=lambda *_: None))
    rounds.attach(peers)
    rounds.listen("orders", reported.append)
    for number in range(2 * FRAMES_PER_S + 1):
        rounds.report(LoadReport("orders", str(number), 1, 0, 0.1))
    await wait_until(lambda: len(relayed) > 2 * FRAMES_PER_S, "all reports are relayed")
    rounds.close()

    assert rounds.round_s > 2
    assert not reported
