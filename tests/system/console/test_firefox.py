"""Opens every page of the console in Firefox. The other tests use Chromium."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.namespaces import private_loopback
from tests.support.waiting import poll_until
from tests.system.console.firefox import ENTER, Tab, firefox
from tests.system.console.showcase import Showcase, showcase
from waypost._server.api.rest import console_handlers

pytestmark = [
    pytest.mark.outside_gate("It needs Firefox, which only the full run installs."),
    pytest.mark.xdist_group("firefox"),  # Each worker would start its own cluster and shop.
]


class Content(NamedTuple):
    """What a page shows once it has the registry's data."""

    english: str
    chinese: str
    data: tuple[str, ...]
    """Texts that are the same in both languages."""
    query: str = ""
    drawings: str = ""
    """The selector of the page's charts, or of the shapes of its picture."""


PAGES = {
    "overview": Content("m2 (active)", "主用", ("orders", "payments", "mail")),
    "applications": Content("standby", "备用", ("shop", "api", "mail", "r12")),
    "history": Content("History", "历史", ("orders", "2.15")),
    "dependencies": Content(
        "Dependencies", "依赖关系", ("web", "geocoder"), drawings=".graph :is(rect, path.edge)"
    ),
    "cluster": Content("Members up", "在线成员", ("3 / 3", "west")),
    "keys": Content("Lock, held", "已被持有", ("jobs/report", "config/currency", "EUR")),
    "access": Content("Tokens and audit", "令牌与审计", ("ann", "store")),
    "search": Content("Search", "搜索", ("orders-1", "orders-6"), "text=orders"),
    "service": Content(
        "Rollout of 2.15", "发布 2.15", ("2.14", "orders-6"), "service=orders", "time-chart canvas"
    ),
    "instance": Content("critical", "故障", ("127.0.0.1:5432",), "service=stock&id=stock-3"),
    "site": Content("Other sites", "其他站点", ("warehouse", "1 / 1"), "site=west"),
    "balancing": Content("Load balancing", "负载均衡", ("orders-",), "service=orders"),
    "consensus": Content("Each of the 3 members", "3 个成员", (), drawings="svg circle"),
}
MAIN_TEXT = "document.querySelector('main').innerText"
# Axes are gray, and a mark is a thin line under its label, so only a series colors many columns.
IS_DRAWN = """(shape) => {
    if (shape instanceof SVGElement) return shape.getTotalLength() > 0;
    const labelsHeight = 30;
    const { width, height } = shape;
    const { data } = shape.getContext("2d").getImageData(0, labelsHeight, width, height);
    const columns = new Set();
    for (let at = 0; at < data.length; at += 4) {
        const [red, , blue, alpha] = data.subarray(at, at + 4);
        if (alpha > 100 && Math.abs(blue - red) > 60) columns.add((at / 4) % width);
    }
    return columns.size > 10;
}"""
CUT_OFF = """[...document.querySelectorAll("html, section, .tile, td, button")]
    .filter((element) => element.scrollWidth > element.clientWidth + 1)
    .map((element) => element.outerHTML.slice(0, 200))"""


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Showcase]:
    with private_loopback(), showcase(tmp_path_factory.mktemp("showcase")) as running:
        yield running


@pytest.fixture(scope="module", params=["en", "zh-CN"])
def language(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def tab(
    registry: Showcase, language: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Tab]:
    """Yield a tab that has logged in with the form. Firefox shares the registry's network."""
    with firefox(tmp_path_factory.mktemp("profile"), language) as tab:
        tab.open(registry.url)
        poll_until(lambda: tab.evaluate("document.activeElement.type") == "password", "it asks")
        tab.type(registry.token + ENTER)
        poll_until(lambda: "orders" in tab.evaluate(MAIN_TEXT), "it shows the services")

        assert tab.take_errors() == []
        yield tab


def test_every_route_has_its_expected_content() -> None:
    source = Path(console_handlers.__file__).with_name("console").joinpath("main.js").read_text()
    tables = re.findall(r"^const (?:LISTED|VIEWS) = [^{]*\{([^}]*)\}", source, re.MULTILINE)

    routes = re.findall(r"(?:^|,)\s*(\w+)", ",".join(tables))

    assert sorted(routes) == sorted(PAGES)


@pytest.mark.parametrize("route", PAGES)
def test_page_shows_its_content(
    registry: Showcase, tab: Tab, language: str, route: str, tmp_path: Path
) -> None:
    content = PAGES[route]
    texts = content.english if language == "en" else content.chinese, *content.data

    def missing() -> list[str]:
        shown = tab.evaluate(MAIN_TEXT)
        return [text for text in texts if text not in shown]

    def is_drawn() -> bool:
        shapes = tab.evaluate(
            f"[...document.querySelectorAll('{content.drawings}')].map({IS_DRAWN})"
        )
        return bool(shapes) and all(shapes)

    tab.resize(1280)
    tab.open(f"{registry.url}#/{route}?{content.query}")

    poll_until(lambda: not missing(), lambda: f"{missing()} appear in {tab.evaluate(MAIN_TEXT)!r}")
    if content.drawings:
        poll_until(is_drawn, "the page has drawn its pictures")
    for width in 1280, 390:
        tab.resize(width)
        tab.screenshot(tmp_path / f"{route}-{language}-{width}.png")
        poll_until(lambda: not tab.evaluate(CUT_OFF), lambda: f"these fit: {tab.evaluate(CUT_OFF)}")
    assert tab.take_errors() == []


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("setTimeout(() => { throw new Error('thrown') })", "thrown"),
        ("document.body.setAttribute('style', 'color: red')", "Content-Security-Policy"),
    ],
)
def test_faults_are_noticed(registry: Showcase, tab: Tab, script: str, error: str) -> None:
    tab.open(registry.url)

    tab.evaluate(script)

    reported = poll_until(tab.take_errors, "Firefox reports the fault")
    assert error in "".join(reported)
