"""Tests for parsing the URL of a sync backend."""

from pathlib import Path

import pytest

from waypost._compat.sync.backend import open_backend
from waypost._compat.sync.location import parse_location
from waypost.errors import Invalid

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("url", "remedy"),
    [
        ("127.0.0.1:8500", "consul://"),
        ("consol://h", "consul"),
        ("consul://h:99999", "65535"),
        ("consul://h?token=hidden", "token-file"),
        ("eureka://me:hidden@h", "token file"),
        ("etcd://h?layout=gozero", "go-zero"),
        ("nacos://h?name=a,b", "letters"),
        ("consul://h?tls=yes", "tls=true"),
        ("consul://h?ca=/dev/null", "PEM"),
    ],
)
def test_invalid_url_error_has_a_remedy_and_no_secret(url: str, remedy: str) -> None:
    with pytest.raises(Invalid, match=remedy) as refusal:
        open_backend(parse_location(url))
    assert "hidden" not in str(refusal.value)


def test_plaintext_token_to_a_remote_host_requires_insecure(tmp_path: Path) -> None:
    (file := tmp_path / "token").write_text("secret\n")
    with pytest.raises(Invalid, match="in plaintext"):
        parse_location("consul://localhost,far", str(file))
    for url in ("consul://localhost", "consul://far?tls=true", "consul://far?insecure=true"):
        assert parse_location(url, str(file)).token() == "secret"


def test_equivalent_urls_give_the_same_name() -> None:
    urls = ("consul://", "consul://localhost/", "consul://127.0.0.2,127.0.0.1:8500?tls=true")
    assert {parse_location(url).name for url in urls} == {"consul-127.0.0.1:8500"}
