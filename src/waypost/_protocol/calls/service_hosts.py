"""Parse the host name of a service. The DNS server and the Python adapters share this grammar.

    NAME.DOMAIN
    [TAG.]NAME.service[.NAMESPACE.ns][.SITE[.dc]].DOMAIN
    _NAME._TAG[.service][.NAMESPACE.ns][.SITE[.dc]].DOMAIN

The second form is Consul's. The third is that of RFC 2782, in which ``_tcp`` and ``_udp`` select no
tag. Names and tags may contain dots, so ``v2.orders.service`` has several candidates, which are all
in the same namespace. The longest name that has instances is used.
"""

import re
from typing import Final, NamedTuple

from waypost.model import written_name

DOMAINS: Final = ("consul", "waypost")
"""The domains that every registry serves."""
DEFAULT_SITE: Final = "dc1"
"""Consul's default name for a datacenter."""

_SITE: Final = r"(?:\.(?!(?:node|addr|ns)(?:\.|$))(?P<site>[^.]+)(?:\.dc)?)?"
_LONG_FORM: Final = re.compile(
    r"(?:_(?P<srv>.+)\._(?:tcp|udp|(?P<tag>[^.]*))(?:\.service)?|(?P<name>.+)\.service)"
    rf"(?:\.(?P<namespace>[^.]+)\.ns)?{_SITE}"
)
_MACHINE: Final = re.compile(rf".+\.(?:node|addr){_SITE}")


class Candidate(NamedTuple):
    """A service that a host name may refer to, with an optional tag filter."""

    service: str
    tag: str = ""


def parse_service_host(labels: str) -> tuple[list[Candidate], str]:
    """Return the candidates and the site for the lowercase labels in front of the domain.

    The name of a machine has no candidates. The services are not validated.
    """
    match = _LONG_FORM.fullmatch(labels)
    if match is None:
        if _MACHINE.fullmatch(labels):
            return [], ""
        return [Candidate(labels)], ""

    name = match["srv"] or match["name"]
    site = match["site"] or ""
    prefix = f"{match['namespace']}/" if match["namespace"] else ""
    # Templates append ".service" to a listed name, which may have a namespace already.
    if match["srv"] or written_name(name) != name:
        return [Candidate(prefix + name, match["tag"] or "")], site

    # Any number of leading words may be the tag.
    words = name.split(".")
    candidates: list[Candidate] = []
    for tag_length in range(len(words)):
        tag = ".".join(words[:tag_length])
        service = ".".join(words[tag_length:])
        candidates.append(Candidate(prefix + service, tag))
    return candidates, site
