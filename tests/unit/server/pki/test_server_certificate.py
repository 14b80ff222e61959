"""Tests for validating and renewing the TLS certificate that the APIs present."""

import contextlib
import ssl
import time
from pathlib import Path

import pytest

from tests.unit.server.pki.own_certificate import AUTHORITY_PEM, in_days, write_own
from waypost._server.pki.cluster_secret import ClusterSecret, generate_cluster_secret
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.pki.server_certificate import (
    LIFETIME_S,
    ServerCertificate,
    SignedByRegistry,
    UsersFiles,
)
from waypost.errors import Invalid

DAY_S = 86_400.0
SECRET = ClusterSecret(generate_cluster_secret())
REGISTRY = NodeKeys("", "a")
REGISTRY.use(SECRET)
REGISTRY_PEM = SECRET.certificate.decode()


class Clock:
    def __init__(self) -> None:
        self.now_s = time.time()

    def __call__(self) -> float:
        return self.now_s


def accepted_certificate(server: ssl.SSLContext, name: str, authority: str = REGISTRY_PEM) -> bytes:
    """Complete a handshake in memory, and return the certificate that the client accepted."""
    client = ssl.create_default_context(cadata=authority)
    client.verify_flags |= ssl.VERIFY_X509_STRICT  # The default since Python 3.13.
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server, server_hostname=name)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (client_side, server_side, client_side):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client_side.getpeercert(binary_form=True) or b""


@pytest.mark.parametrize("name", ["registry.example.com", "10.0.0.1", "2001:db8::1"])
def test_certificate_is_valid_only_for_its_names_and_registry(
    name: str,
) -> None:
    names = ["registry.example.com", "10.0.0.1", "2001:db8::1"]
    certificate = ServerCertificate(SignedByRegistry(REGISTRY, lambda: names))

    assert accepted_certificate(certificate.context(), name)
    with pytest.raises(ssl.SSLCertVerificationError):
        accepted_certificate(certificate.context(), "example.com")
    with pytest.raises(ssl.SSLCertVerificationError):
        accepted_certificate(certificate.context(), name, AUTHORITY_PEM)


def test_certificate_renews_at_half_lifetime_or_on_a_name_change() -> None:
    clock, names = Clock(), ["a"]
    certificate = ServerCertificate(SignedByRegistry(REGISTRY, lambda: names), clock)
    first = certificate.current()

    clock.now_s += LIFETIME_S / 2 - 1
    assert certificate.current() is first
    clock.now_s += 2
    second = certificate.current()
    assert second is not first
    names.append("b")
    clock.now_s += 2
    third = certificate.current()
    assert third is not second
    assert certificate.problems() == []
    clock.now_s -= 400 * DAY_S  # The clock was ahead, and is corrected.
    assert certificate.current() is not third


@pytest.mark.slow
def test_user_certificate_reloads_once_both_files_match(tmp_path: Path) -> None:
    clock = Clock()
    files = write_own(tmp_path, in_days(2))
    certificate = ServerCertificate(UsersFiles(*files), clock)
    before = accepted_certificate(certificate.context(), "localhost", AUTHORITY_PEM)
    old_key = Path(files[1]).read_bytes()

    write_own(tmp_path, in_days(180))
    new_key = Path(files[1]).read_bytes()
    Path(files[1]).write_bytes(old_key)
    clock.now_s += 2
    assert accepted_certificate(certificate.context(), "localhost", AUTHORITY_PEM) == before
    assert "does not match" in certificate.problems()[0].message
    Path(files[1]).write_bytes(new_key)
    clock.now_s += 2
    assert accepted_certificate(certificate.context(), "localhost", AUTHORITY_PEM) != before
    assert certificate.problems() == []


@pytest.mark.parametrize(
    ("days", "warning"), [(15.5, ""), (13.5, "expires in 13 days"), (-0.5, "has expired")]
)
def test_user_certificate_warns_14_days_before_expiry(
    tmp_path: Path, days: float, warning: str
) -> None:
    certificate = ServerCertificate(UsersFiles(*write_own(tmp_path, in_days(days))))

    assert bool(certificate.problems()) == bool(warning)
    assert warning in "".join(each.message for each in certificate.problems())


def test_certificate_that_is_not_valid_yet_is_reported(tmp_path: Path) -> None:
    clock = Clock()
    certificate = ServerCertificate(UsersFiles(*write_own(tmp_path, in_days(90))), clock)
    clock.now_s -= 2 * DAY_S

    assert "not valid yet" in certificate.problems()[0].message


@pytest.mark.parametrize("broken", ["cert.pem", "key.pem"])
@pytest.mark.parametrize("content", [None, "", "no certificate and no key"])
def test_invalid_certificate_or_key_is_rejected_at_startup(
    tmp_path: Path, broken: str, content: str | None
) -> None:
    files = UsersFiles(*write_own(tmp_path, in_days(90)))
    (tmp_path / broken).unlink()
    if content is not None:
        (tmp_path / broken).write_text(content)

    with pytest.raises(Invalid, match=r"tls-(cert|key)"):
        ServerCertificate(files)


@pytest.mark.slow
def test_both_authorities_are_valid_during_a_rotation() -> None:
    keys, new = NodeKeys("", "a"), ClusterSecret(generate_cluster_secret())
    keys.use(SECRET)
    certificate = ServerCertificate(SignedByRegistry(keys, lambda: ["a"]))
    keys.on_change.append(certificate.renew)

    keys.use(new)
    assert (
        accepted_certificate(certificate.context(), "a")
        == accepted_certificate(certificate.context(), "a", new.certificate.decode())
        != b""
    )

    keys.retire_previous()
    assert accepted_certificate(certificate.context(), "a", new.certificate.decode())
    with pytest.raises(ssl.SSLCertVerificationError):
        accepted_certificate(certificate.context(), "a")
