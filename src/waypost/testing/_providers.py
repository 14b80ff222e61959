"""The ways in which a test can refer to a provider, and their use in error messages."""

from typing import Protocol
from urllib.parse import urlsplit

from waypost._base.net.host_port import join_host_port
from waypost.model import Instance, Record


class RegisteredInstance(Protocol):
    """A ``Registration`` or a ``BlockingRegistration``."""

    @property
    def instance(self) -> Instance:
        """The registered instance."""
        ...


class Providing(Protocol):
    """An object with a provider URL, such as a ``ServiceProvider``."""

    @property
    def url(self) -> str:
        """The base URL of the provider."""
        ...


Provider = str | RegisteredInstance | Providing
"""A provider's instance id, URL, ``host:port``, registration or ``ServiceProvider``."""


def matches_provider(record: Record, provider: Provider) -> bool:
    """Return True if ``provider``, in any of its forms, refers to the record's instance."""
    instance = record.instance
    if isinstance(provider, str):
        id_or_address = urlsplit(provider).netloc if "://" in provider else provider
        _, _, without_namespace = instance.service.partition("/")
        return id_or_address in (
            instance.id,
            f"{instance.service}/{instance.id}",
            f"{without_namespace}/{instance.id}",
            join_host_port(instance.host, instance.port),
        )

    registered = getattr(provider, "instance", None)
    if isinstance(registered, Instance):
        return (instance.service, instance.id) == (registered.service, registered.id)

    url = getattr(provider, "url", None)
    return isinstance(url, str) and matches_provider(record, url)


def describe_provider(provider: Provider) -> str:
    if isinstance(provider, str):
        return repr(provider)
    registered = getattr(provider, "instance", None)
    return repr(registered.id if isinstance(registered, Instance) else provider)


def describe_record(record: Record) -> str:
    instance = record.instance
    suspect = ", suspect" if record.suspect else ""
    why = f": {record.why}" if record.why else ""
    return f"{instance.service}/{instance.id} ({record.health}{suspect}{why})"
