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


def shown(server: ssl.SSLContext, name: str, authority: str = REGISTRY_PEM) -> bytes:
    """The certificate that a client is shown, if it accepts it."""
    client = ssl.create_default_context(cadata=authority)
    client.verify_flags |= ssl.VERIFY_X509_STRICT  # as Python 3.13 does by itself
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    near = client.wrap_bio(to_client, to_server, server_hostname=name)
    far = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (near, far, near):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return near.getpeercert(binary_form=True) or b""


@pytest.mark.parametrize("name", ["registry.example.com", "10.0.0.1", "2001:db8::1"])
def test_a_client_that_knows_the_registry_accepts_its_apis_by_any_of_their_names(
    name: str,
) -> None:
    names = ["registry.example.com", "10.0.0.1", "2001:db8::1"]
    certificate = ServerCertificate(SignedByRegistry(REGISTRY, lambda: names))

    assert shown(certificate.context(), name)
    with pytest.raises(ssl.SSLCertVerificationError):
        shown(certificate.context(), "example.com")
    with pytest.raises(ssl.SSLCertVerificationError):
        shown(certificate.context(), name, AUTHORITY_PEM)


def test_a_certificate_is_renewed_after_half_of_its_life_and_when_the_names_change() -> None:
    clock, names = Clock(), ["a"]
    certificate = ServerCertificate(SignedByRegistry(REGISTRY, lambda: names), clock)
    first = certificate.shown()

    clock.now_s += LIFETIME_S / 2 - 1
    assert certificate.shown() is first
    clock.now_s += 2
    second = certificate.shown()
    assert second is not first
    names.append("b")
    clock.now_s += 2
    third = certificate.shown()
    assert third is not second
    assert certificate.problems() == []
    clock.now_s -= 400 * DAY_S  # it was wrong, and is set right
    assert certificate.shown() is not third


def test_a_users_own_certificate_is_read_again_once_both_files_fit(tmp_path: Path) -> None:
    clock = Clock()
    files = write_own(tmp_path, in_days(2))
    certificate = ServerCertificate(UsersFiles(*files), clock)
    before = shown(certificate.context(), "localhost", AUTHORITY_PEM)
    old_key = Path(files[1]).read_bytes()

    write_own(tmp_path, in_days(180))
    new_key = Path(files[1]).read_bytes()
    Path(files[1]).write_bytes(old_key)
    clock.now_s += 2
    assert shown(certificate.context(), "localhost", AUTHORITY_PEM) == before
    assert "does not match" in certificate.problems()[0].message
    Path(files[1]).write_bytes(new_key)
    clock.now_s += 2
    assert shown(certificate.context(), "localhost", AUTHORITY_PEM) != before
    assert certificate.problems() == []


@pytest.mark.parametrize(
    ("days", "warning"), [(15.5, ""), (13.5, "expires in 13 days"), (-0.5, "has expired")]
)
def test_a_users_own_certificate_is_warned_of_14_days_before_it_ends(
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


def test_clients_may_trust_the_old_certificate_or_the_new_one_until_a_rotation_is_finished() -> (
    None
):
    keys, new = NodeKeys("", "a"), ClusterSecret(generate_cluster_secret())
    keys.use(SECRET)
    certificate = ServerCertificate(SignedByRegistry(keys, lambda: ["a"]))
    keys.on_change.append(certificate.renew)

    keys.use(new)
    assert (
        shown(certificate.context(), "a")
        == shown(certificate.context(), "a", new.certificate.decode())
        != b""
    )

    keys.retire_previous()
    assert shown(certificate.context(), "a", new.certificate.decode())
    with pytest.raises(ssl.SSLCertVerificationError):
        shown(certificate.context(), "a")
