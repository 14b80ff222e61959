"""Real gateways follow splits and judge rollouts, on three secured nodes."""

import json

import httpx2
import pytest

from tests.interop.gateways.setups import Setup
from tests.support.waiting import poll_until
from waypost._apps.gateway_log.access_log import LogParser

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(400),
]
ENVOY = pytest.param("envoy", marks=pytest.mark.needs("xds"))
TRAEFIK_AGENT = pytest.param("traefik-agent", marks=pytest.mark.needs("agent"))


def start(setup: Setup, gateway: str) -> None:
    if gateway == "nginx":
        setup.start_nginx()
    elif gateway == "envoy":
        setup.start_envoy()
    else:
        setup.start_traefik(uses_agent="agent" in gateway)


@pytest.mark.parametrize("gateway", [ENVOY, "traefik", TRAEFIK_AGENT, "nginx"])
def test_gateway_follows_a_split_and_survives_the_loss_of_any_node(
    setup: Setup, gateway: str
) -> None:
    cluster = setup.cluster
    for instance_id, version in (("a", "1"), ("b", "1"), ("c", "2")):
        setup.add(instance_id, version)
    cluster.run("split", "orders", "1=90", "2=10")
    start(setup, gateway)
    seen = setup.sample(3_000)  # Envoy may choose at random.
    assert set(seen) == {"1", "2"}
    assert 240 <= seen["2"] <= 360

    for node, (version, other) in zip(cluster.nodes.values(), ("12", "21", "12"), strict=True):
        node.kill()
        cluster.run("split", "orders", f"{version}=100", f"{other}=0")
        setup.wait_for_only(version, timeout_s=10)
        node.start()


@pytest.mark.needs("agent")
def test_traefik_leaves_a_hung_node_and_starts_in_an_outage_through_an_agent(setup: Setup) -> None:
    cluster = setup.cluster
    setup.add("old", "1")
    setup.add("new", "2")
    setup.start_traefik(uses_agent=True)

    for name, version in zip(cluster.nodes, "121", strict=True):
        cluster.nodes[name].process.pause()
        with cluster.without(name):
            cluster.run("split", "orders", f"{version}=100")
        setup.wait_for_only(version)
        cluster.nodes[name].process.resume()
    for node in cluster.nodes.values():
        node.kill()
    setup.gateway.kill()
    setup.start_traefik(uses_agent=True)
    assert setup.sample(20) == {"1": 20}


def test_traefik_keeps_its_configuration_without_a_token_or_a_registry(setup: Setup) -> None:
    setup.add("a", "1")
    setup.start_traefik()

    setup.cluster.run("revoke", "edge")
    setup.gateway.wait_for_stdout("401")
    assert setup.sample(20) == {"1": 20}
    for node in setup.cluster.nodes.values():
        node.kill()
    setup.gateway.wait_for_stdout("connection refused")
    assert setup.sample(20) == {"1": 20}


@pytest.mark.parametrize("fault", ["errors", "latency"])
@pytest.mark.parametrize("gateway", [ENVOY, "traefik", "nginx"])
def test_bad_version_is_rolled_back(setup: Setup, gateway: str, fault: str) -> None:
    old, new = setup.add("old", "1"), setup.add("new", "2")
    old.delay_s = new.delay_s = 0.02
    if fault == "errors":
        new.fails_every = 5
    else:
        new.delay_s *= 5
    setup.cluster.run("split", "orders", "1=100")
    start(setup, gateway)
    report = setup.start_report() if gateway == "traefik" else setup.gateway

    with setup.load():
        # The gateway is a witness only if it has reported before the rollout.
        poll_until(
            lambda: json.loads(setup.cluster.run("describe", "orders"))["traffic"], "a report"
        )
        setup.cluster.run("rollout", "orders", "--to", "2", "--steps", "10,100", "--no-wait")
        poll_until(
            lambda: setup.rollout()["state"] == "rolled_back",
            lambda: f"the version is rolled back: {setup.rollout()} {report}",
            timeout_s=60,
        )
    assert {"errors": "fails more often", "latency": "is slower"}[fault] in setup.rollout()["why"]
    setup.wait_for_only("1")
    assert "waypost: Ignored" not in report.err


def logged(
    setup: Setup, path: str, timeout_s: float = 30, **headers: str
) -> list[tuple[object, ...]]:
    """Send a request, and return the status and the kind of each attempt in its log line."""
    log = setup.directory / "access.log"
    before = log.read_bytes().count(b"\n")
    setup.get(path, timeout_s, **headers)
    poll_until(lambda: log.read_bytes().count(b"\n") > before, "the request is logged")
    parser = LogParser()
    *_, (_, attempts) = map(parser.parse, log.read_bytes().splitlines())
    return [(each.status, bool(each.address), each.is_retried) for each in attempts]


def test_traefik_logs_are_understood(setup: Setup) -> None:
    setup.add("a", "1")
    setup.start_traefik()
    log = setup.directory / "access.log"
    poll_until(lambda: b'"OriginStatus":200' in log.read_bytes(), "the first request is logged")

    assert logged(setup, "/reset") == [(502, True, False)]
    assert logged(setup, "/hang", timeout_s=1) == [(499, True, False)]
    assert logged(setup, "/upgrade", Connection="upgrade", Upgrade="x") == [(101, True, False)]
    assert logged(setup, "/broken") == [(200, True, False)]
    setup.cluster.run("deregister", "orders", "a")
    setup.wait_for_only("503")
    assert logged(setup, "/") == [(503, False, False)]


def test_nginx_logs_are_understood(setup: Setup) -> None:
    first, second = setup.add("a", "1"), setup.add("b", "1")
    setup.start_direct_nginx(first, second)
    # nginx logs a request after it has sent the response.
    poll_until((setup.directory / "access.log").read_bytes, "the first request is logged")

    assert logged(setup, "/reset") == [("reset", True, True), ("reset", True, False)]
    assert logged(setup, "/hang", timeout_s=1) == [("canceled", True, False)]
    assert logged(setup, "/broken") == [(200, True, False)]
    first.stop()
    second.stop()
    assert logged(setup, "/") == [("connect", True, True), ("connect", True, False)]


def test_nginx_serves_its_public_name_and_hides_internal_addresses(setup: Setup) -> None:
    instance = setup.add("a", "1")
    setup.start_nginx()

    assert setup.get("/", 30, Host="shop.example.com", Origin="https://shop.example.com") == "1"
    assert setup.get("/", 30, Host="other.example.com") == "403"
    instance.stop()
    response = httpx2.get(f"http://127.0.0.1:{setup.port}/reset", timeout=30)
    assert response.status_code == 502
    assert "127.0." not in response.text
