"""Decides which instances of a service a consumer can call under mutual TLS."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from waypost._protocol.access.mutual_tls import has_mutual_tls
from waypost.model import Record, ServiceName

if TYPE_CHECKING:
    from waypost._client.consumer.certificate import Certificate, CertificateSource
    from waypost._client.consumer.spares import Spares


class Reachable(NamedTuple):
    """The records that a call can use."""

    records: Sequence[Record]
    why_fewer: str
    """The reason why other records were omitted, or "" if none was."""


class ServiceTls:
    """The client certificate for one ``LiveService``. It is requested when an instance needs it."""

    def __init__(
        self, open_source: "Callable[[], CertificateSource] | None", on_change: Callable[[], None]
    ) -> None:
        """Create the object. ``on_change`` is called if the certificate or its error changes."""
        self._open_source = open_source
        self._on_change = on_change
        self._source: CertificateSource | None = None
        self.certificate: Certificate | None = None
        """The latest certificate, if any instance has needed one."""

    @property
    def is_pending(self) -> bool:
        """Whether a certificate is needed, and the first request for it has not ended yet."""
        return self._source is not None and not self._source.is_settled.is_set()

    @property
    def spares(self) -> "Spares | None":
        """The client's unused TLS connections, if any instance has needed a certificate."""
        return None if self._source is None else self._source.spares

    async def wait_for_first_request(self) -> None:
        """Wait until the first request has ended with a certificate or an error."""
        if self._source is not None:
            await self._source.is_settled.wait()

    def select_reachable(
        self, service: ServiceName, records: Sequence[Record], *, is_enforced: bool
    ) -> Reachable:
        """Omit the records that a call cannot use, and update ``certificate`` if any needs it.

        If the service enforces mutual TLS, the instances without it are omitted. If the client has
        no certificate, the instances with mutual TLS are omitted.
        """
        why = ""
        with_tls = [record for record in records if has_mutual_tls(record.instance)]
        if is_enforced and len(with_tls) < len(records):
            records = with_tls
            why = (
                f"The service {service!r} enforces mutual TLS, and has no usable instance with "
                "it at this site. Start one with 'waypost run --mtls'."
            )
        if self._open_source is None or not with_tls:
            return Reachable(records, why)

        if self._source is None:
            self._source = self._open_source()
            self._source.on_change.append(self._on_change)

        certificate = self._source.current
        if certificate is not None:
            self.certificate = certificate
            return Reachable(records, why)

        without_tls = [record for record in records if not has_mutual_tls(record.instance)]
        why = f"The client has no certificate for mutual TLS. {self._source.error or ''}".strip()
        return Reachable(without_tls, why)

    def close(self) -> None:
        """Stop calling ``on_change``."""
        if self._source is not None:
            self._source.on_change.remove(self._on_change)
