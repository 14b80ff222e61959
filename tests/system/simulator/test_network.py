"""Tests for the simulated network's delays, losses, partitions and clogged links."""

from random import Random

import msgspec

from simulator.network import Network
from simulator.plan import MS, Setting, generate_plan


class Arrivals:
    def __init__(self) -> None:
        self.all: list[tuple[int, int, int, object]] = []

    def __call__(self, at: int, source: int, target: int, message: object) -> None:
        self.all.append((at, source, target, message))

    @property
    def messages(self) -> list[object]:
        return [message for *_, message in sorted(self.all, key=lambda row: row[0])]


def reliable_setting(**changes: object) -> Setting:
    setting = generate_plan(0, "raft").setting
    plain: dict[str, object] = {"loss_ppm": 0, "repeat_ppm": 0, "tail_ppm": 0, "in_order": False}
    return msgspec.structs.replace(setting, delay_min=MS, delay_max=9 * MS, **(plain | changes))


def network(**changes: object) -> tuple[Network, Arrivals]:
    arrivals = Arrivals()
    return Network(reliable_setting(**changes), Random(7), arrivals), arrivals


def test_message_arrives_once_within_the_delay_bounds() -> None:
    net, arrivals = network()
    for number in range(50):
        net.send(100, 0, 1, number)
    assert sorted(arrivals.messages) == list(range(50))  # type: ignore[type-var]
    assert all(100 + MS <= at <= 100 + 9 * MS for at, *_ in arrivals.all)
    assert arrivals.messages != list(range(50)), "no message was reordered"


def test_ordered_link_keeps_the_order() -> None:
    net, arrivals = network(in_order=True, tail_ppm=500_000)
    for number in range(50):
        net.send(number, 0, 1, number)
    assert arrivals.messages == list(range(50))


def test_loss_and_duplication_match_their_rates() -> None:
    net, arrivals = network(loss_ppm=100_000, repeat_ppm=200_000)
    for number in range(2_000):
        net.send(0, 0, 1, number)
    assert 150 < net.lost < 250
    assert 280 < net.repeated < 440
    assert len(arrivals.all) == 2_000 - net.lost + net.repeated


def test_link_stays_cut_until_every_cut_is_healed() -> None:
    net, arrivals = network()
    first, second = net.cut_links([(0, 1)]), net.cut_links([(0, 1), (1, 0)])
    net.send(0, 0, 1, "lost")
    first(0)
    net.send(0, 0, 1, "lost too")
    assert net.is_cut(0, 1)
    second(0)
    net.send(0, 0, 1, "delivered")
    assert arrivals.messages == ["delivered"]
    assert net.cut == 2


def test_one_way_cut_keeps_the_other_direction() -> None:
    net, arrivals = network()
    net.cut_links([(0, 1)])
    net.send(0, 1, 0, "back")
    assert arrivals.messages == ["back"]


def test_clogged_link_delays_messages_without_loss() -> None:
    net, arrivals = network(in_order=True)
    release = net.clog((0, 1))
    for number in range(5):
        net.send(number, 0, 1, number)
    assert arrivals.all == []
    release(1_000 * MS)
    assert arrivals.messages == [0, 1, 2, 3, 4]
    assert all(at > 1_000 * MS for at, *_ in arrivals.all)


def test_slow_link_recovers_when_the_fault_ends() -> None:
    net, arrivals = network()
    restore = net.slow_down((0, 1), 500 * MS)
    net.send(0, 0, 1, "late")
    restore(0)
    net.send(0, 0, 1, "soon")
    assert arrivals.messages == ["soon", "late"]


def test_calm_disables_random_loss_and_duplication() -> None:
    net, arrivals = network(loss_ppm=900_000, repeat_ppm=900_000)
    net.calm()
    for number in range(100):
        net.send(0, 0, 1, number)
    assert len(arrivals.all) == 100
