"""Processing load reports uses a bounded share of a node's capacity."""

from unittest.mock import Mock

import msgspec

from tests.unit.integrations.replicas import until
from waypost._server.features.traffic.load_rounds import FRAMES_PER_S, LoadRounds
from waypost.model import LoadReport


async def test_many_providers_report_less_often_and_even_weights_are_not_told() -> None:
    peers, reported, relayed = Mock(), [], []
    peers.channel().broadcast = lambda body: relayed.extend(msgspec.msgpack.decode(body))
    rounds = LoadRounds(peers)
    rounds.listen("orders", reported.append)
    for number in range(2 * FRAMES_PER_S + 1):
        rounds.report(LoadReport("orders", str(number), 1, 0, 0.1))
    await until(lambda: len(relayed) > 2 * FRAMES_PER_S)
    rounds.close()

    assert rounds.round_s > 2
    assert not reported
