"""Test long, cached, mixed-case and high-rate queries with unmodified dig, kdig and dnsperf."""

import re
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.interop.dns.programs import Registry, dig, kdig
from tests.interop.lifecycle import SERVICE
from tests.support.downloads import installed

pytestmark = pytest.mark.outside_gate("It needs DNS clients that the gate does not install.")

NAME = f"{SERVICE}.service.waypost"


@pytest.fixture
def registry() -> Iterator[Registry]:
    with Registry() as registry:
        yield registry


@pytest.mark.parametrize("client", [dig, kdig])
def test_answer_too_long_for_udp_is_served_over_tcp(
    registry: Registry, client: Callable[..., list[str]]
) -> None:
    for number in range(60):
        registry.register(f"i{number}", f"127.1.0.{number}")

    by_udp = client(registry.port, "+noedns", "+ignore", NAME)
    retried = client(registry.port, "+noedns", NAME)
    srv = client(registry.port, "+tcp", "SRV", NAME)

    assert 20 < len(by_udp) < 60
    assert len(set(retried)) == 60
    assert len(set(srv)) == 60


def test_kdig_reuses_one_tcp_connection(registry: Registry) -> None:
    registry.register("one", "127.0.0.2")

    names = [NAME.upper(), "waypost", "7f000002.addr.consul", NAME]
    answers = kdig(registry.port, "+tcp", "+keepopen", *names)

    assert answers.count("127.0.0.2") == 3


def test_answer_keeps_the_case_of_the_question(registry: Registry) -> None:
    registry.register("one", "127.0.0.2")

    # kdig refuses an answer whose question differs from its own, case included.
    assert kdig(registry.port, "wEb.SeRvIcE.wAyPoSt") == ["127.0.0.2"]


def test_dnsperf_loses_nothing_while_an_instance_changes(
    registry: Registry, tmp_path: Path
) -> None:
    for number in range(10):
        registry.register(f"i{number}", f"127.1.0.{number}")
    (tmp_path / "queries").write_text(f"{NAME} A\n{NAME} SRV\n{NAME} AAAA\n")
    is_over = threading.Event()

    def change() -> None:
        at = 0
        while not is_over.wait(0.1):
            at += 1
            registry.register("i3", "127.1.0.3", version=str(at))

    changing = threading.Thread(target=change)
    changing.start()
    try:
        done = subprocess.run(
            [
                *(installed("dnsperf", "dnsperf"), "-s", "127.0.0.1", "-p", registry.port),
                *("-d", str(tmp_path / "queries"), "-l", "2", "-q", "20", "-t", "10"),
            ],
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        )
    finally:
        is_over.set()
        changing.join()

    sent, completed, lost = (
        int(found) for found in re.findall(r"Queries (?:sent|completed|lost): +(\d+)", done.stdout)
    )
    assert (lost, completed) == (0, sent)
    assert sent > 1_000
    assert re.search(r"NOERROR \d+ \(100.00%\)", done.stdout), done.stdout
