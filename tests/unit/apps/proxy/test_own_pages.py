"""Which requests without a cookie come from a service's own pages."""

import pytest

from waypost._apps.proxy.outbound.own_pages import OwnPages
from waypost._base.net.http.stream import Request, index_of

SAME_ORIGIN = {"sec-fetch-site": "same-origin"}
PLAIN_HTTP = {"user-agent": "Mozilla/5.0"}


def request(target: str, fields: dict[str, str] | None = None, *, page: str = "") -> Request:
    fields = (fields or {}) | ({"referer": f"http://shop:8080{page}"} if page else {})
    headers = [(name.encode(), value.encode()) for name, value in fields.items()]
    return Request(headers, index_of(headers), b"POST", target.encode(), b"shop:8080")


@pytest.mark.parametrize("browser", [SAME_ORIGIN, PLAIN_HTTP])
def test_proxy_that_has_seen_no_page_recognizes_actions(browser: dict[str, str]) -> None:
    pages = OwnPages()

    assert pages.claim(request("/", browser | {"next-action": "1"}))
    assert pages.claim(request("/cart?a", browser, page="/cart?b"))
    assert not pages.claim(request("/", browser, page="/"))
    assert not pages.claim(request("/api/cart", browser, page="/cart"))


@pytest.mark.parametrize(
    ("fields", "is_claimed"),
    [
        (SAME_ORIGIN, True),
        (PLAIN_HTTP | {"sec-fetch-site": "same-site"}, False),
        ({"user-agent": "curl/8"}, False),
        (PLAIN_HTTP, True),
        (PLAIN_HTTP | {"origin": "http://shop:8080"}, True),
        (PLAIN_HTTP | {"origin": "http://shop:3000"}, False),
        (PLAIN_HTTP | {"origin": "null"}, False),
        (PLAIN_HTTP | {"origin": "http://site:81", "x-forwarded-host": "site"}, True),
    ],
)
def test_only_a_browser_on_the_same_origin_is_claimed(
    fields: dict[str, str], is_claimed: bool
) -> None:
    pages = OwnPages()
    pages.note_page(request("/products/1"))

    assert pages.claim(request("/api", fields, page="/products/2")) == is_claimed


def test_page_that_a_developer_opens_in_an_api_claims_no_calls() -> None:
    pages = OwnPages()
    pages.note_page(request("/api/orders"))
    pages.note_request(request("/api/orders"))

    assert not pages.claim(request("/api/orders", SAME_ORIGIN, page="/"))
    assert not pages.claim(request("/api/orders", SAME_ORIGIN))


def test_admin_page_at_the_root_claims_only_a_few_calls_like_its_own() -> None:
    pages = OwnPages()
    call = request("/orders", SAME_ORIGIN, page="/")
    pages.note_page(request("/"))
    assert not pages.claim(call)

    pages.note_request(request("/orders/1"))
    assert sum(pages.claim(call) for _ in range(100)) == 20


def test_cached_page_is_known_by_the_data_that_the_service_renders_for_it() -> None:
    pages = OwnPages()
    pages.note_page_data(request("/about?_rsc=1", page="/"))

    assert all(pages.claim(request("/api", SAME_ORIGIN, page="/")) for _ in range(1_000))


def test_invented_sections_displace_only_the_unused_ones() -> None:
    pages = OwnPages()
    for number in range(1_000):
        pages.note_page(request(f"/{number}"))
        pages.note_page(request("/cart"))

    assert pages.claim(request("/api", SAME_ORIGIN, page="/cart"))
    assert not pages.claim(request("/api", SAME_ORIGIN, page="/0"))
