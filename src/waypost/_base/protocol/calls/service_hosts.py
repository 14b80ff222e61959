"""Parse the host name of a service. The DNS server and the Python adapters share this grammar.

    NAME.DOMAIN
    [TAG.]NAME.service[.NAMESPACE.ns][.SITE[.dc]].DOMAIN
    _NAME._TAG[.service][.NAMESPACE.ns][.SITE[.dc]].DOMAIN

The second form is Consul's. The third is that of RFC 2782, in which ``_tcp`` and ``_udp`` select no
tag. Names and tags may contain dots, so ``v2.orders.service`` has several candidates, which are all
in the same namespace. The longest name that has instances is used.

If ``pick`` takes the place of ``service``, DNS answers with one instance. The candidates of such a
name come after those of the forms above, so a service "orders.pick" wins.
"""

import re
from typing import Final, NamedTuple

from waypost.model import written_name

DOMAINS: Final = ("consul", "waypost")  # The domains that every registry serves.
DEFAULT_SITE: Final = "dc1"  # Consul's default name for a datacenter.

# Prevents the labels "node", "addr" and "ns" from being read as the name of a site.
_NOT_KEYWORD: Final = r"(?!(?:node|addr|ns)(?:\.|$))"
_SITE: Final = rf"(?:\.{_NOT_KEYWORD}(?P<site>[^.]+)(?:\.dc)?)?"  # [.SITE[.dc]]
_NAMESPACE: Final = r"(?:\.(?P<namespace>[^.]+)\.ns)?"  # [.NAMESPACE.ns]
_SRV_NAME: Final = r"_(?P<srv>.+)\._(?:tcp|udp|(?P<tag>[^.]*))"  # _NAME._TAG

# The second and the third form of a host name, without the domain.
_LONG_FORM: Final = re.compile(
    rf"(?:{_SRV_NAME}(?:\.service)?|(?P<name>.+)\.service){_NAMESPACE}{_SITE}"
)

_PICK_FORM: Final = re.compile(
    rf"(?:{_SRV_NAME}|(?P<name>.+))\.pick(?!\.service(?:\.|$)){_NAMESPACE}{_SITE}"
)
# The name of a machine instead of a service, such as "web-1.node".
_MACHINE: Final = re.compile(rf".+\.(?:node|addr){_SITE}")


class Candidate(NamedTuple):
    """A service that a host name may refer to, with an optional tag filter."""

    service: str
    tag: str = ""


def parse_service_host(labels: str) -> tuple[list[Candidate], str]:
    """Return the candidates and the site for a call, for which ``pick`` is like ``service``."""
    listed, listed_site = parse_list_host(labels)
    picks, site = parse_pick_host(labels)
    if not picks or listed_site == "pick":
        return listed, listed_site

    without_site = labels.removesuffix(".dc").removesuffix(f".{site}") if site else labels
    return [Candidate(without_site), *picks], site


def parse_list_host(labels: str) -> tuple[list[Candidate], str]:
    """Return the candidates and the site for the lowercase labels in front of the domain.

    For example, "v2.orders.service.dc2" has the site "dc2" and two candidates: the service
    "v2.orders", and the service "orders" with the tag "v2". The site is "" if none is named.

    The name of a machine has no candidates. The services are not validated.
    """
    match = _LONG_FORM.fullmatch(labels)
    if match is None:
        if _MACHINE.fullmatch(labels):
            return [], ""
        return [Candidate(labels)], ""
    return _candidates_and_site(match)


def parse_pick_host(labels: str) -> tuple[list[Candidate], str]:
    """Return the further candidates that a label ``pick`` yields, and the site of those."""
    match = _PICK_FORM.fullmatch(labels)
    return ([], "") if match is None else _candidates_and_site(match)


def _candidates_and_site(match: re.Match[str]) -> tuple[list[Candidate], str]:
    name = match["srv"] or match["name"]
    site = match["site"] or ""
    prefix = f"{match['namespace']}/" if match["namespace"] else ""

    # A template may append ".service" to a name that has a namespace already, such as
    # "orders.service.team.ns". The dots in such a name do not separate a tag.
    has_own_namespace = written_name(name) != name
    if match["srv"] or has_own_namespace:
        return [Candidate(prefix + name, match["tag"] or "")], site

    # Any number of leading words may be the tag.
    words = name.split(".")
    candidates: list[Candidate] = []
    for tag_length in range(len(words)):
        tag = ".".join(words[:tag_length])
        service = ".".join(words[tag_length:])
        candidates.append(Candidate(prefix + service, tag))
    return candidates, site
