"""The routes of failed attempts, and the rule for failing calls."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._base.protocol.reports.failures import level_of
from waypost._base.protocol.reports.routes import (
    GRPC,
    ROUTES_PER_REPORT_MAX,
    RouteCounts,
    is_route,
    route_of,
)


@pytest.mark.parametrize(
    "segment",
    [
        *("orders", "v1", "v2beta1", "v1.2", "oauth2", "order-items", "user_profile", "getById"),
        *("index.html", ".well-known", "chat.postMessage", "books:batchGet", "API", "Default.aspx"),
        *("shop.v1.OrderService", "$metadata", "_search", "getURL", "feed", ""),
        *("signUp", "getAPIKey", "GetXMLData", "shop.orders.list"),
    ],
)
def test_word_stays(segment: str) -> None:
    assert route_of("GET", f"/a/{segment}") == f"GET /a/{segment}"


@pytest.mark.parametrize(
    "segment",
    [
        *("7", "u1", "order-12", "550e8400-e29b-41d4-a716-446655440000", "deadbeefcafe"),
        *("OLJCESPC7Z", "OLJCESPCAZ", "cus_NffrFeUfNVHib", "aGVsbGxgdGhlcmU", "x" * 21),
        *("ann@example.org", "example.org", "shop.example.se", "192.0.2.1", "2001:db8::1"),
        *("2027-01-03", "a%20b", "é", "aa:bb:cc:dd:ee:ff"),
    ],
)  # fmt: skip
def test_id_or_address_is_replaced(segment: str) -> None:
    assert route_of("POST", f"/orders/{segment}/pay") == "POST /orders/*/pay"


@pytest.mark.parametrize(
    ("method", "target", "route"),
    [
        ("GET", "/search?token=secret#top", "GET /search"),
        ("GET", "http://ann:secret@orders.waypost?a=b", "GET /"),
        ("GET", "/a/b/c/d/e/f/g/h/i/j", "GET /a/b/c/d/e/f/g/h/**"),
        ("GET", "/orders;jsessionid=secret", "GET /orders"),
        ("odd\n", "/", "* /"),
        (GRPC, "/shop.v1.Orders2/Get3", "/shop.v1.Orders2/Get3"),
        (GRPC, "/orders/7/x?a", "POST /orders/*/x"),
    ],
)
def test_route_omits_everything_but_the_method_and_path(
    method: str, target: str, route: str
) -> None:
    assert route_of(method, target) == route


@given(st.text() | st.just(GRPC), st.text() | st.lists(st.just("abc-" * 15)).map("/".join))
def test_node_accepts_every_route(method: str, target: str) -> None:
    assert is_route(route_of(method, target))


def test_frequent_routes_displace_rare_ones() -> None:
    counts = RouteCounts[object]()
    for number in range(ROUTES_PER_REPORT_MAX):
        counts.add(number, 2)
    for number in range(1000):
        counts.add(("a", "b", number)[number % 3], 1)
    assert (len(counts), counts["a"], counts["b"]) == (ROUTES_PER_REPORT_MAX, 334, 333)


@pytest.mark.parametrize(
    ("failed", "total", "level"),
    [
        (2, 2, "normal"),
        (3, 5, "failing"),
        (3, 6, "normal"),
        (5, 20, "failing"),
        (5, 21, "normal"),
        (10, 100, "impaired"),
        (54, 1000, "normal"),
    ],
)
def test_level_needs_a_number_and_a_share(failed: int, total: int, level: str) -> None:
    assert level_of(failed, total) == level
