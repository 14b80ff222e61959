"""Lookups with dnspython, which only the slow tests may import."""

import re

import dns.asyncquery
import dns.message

from tests.support.nodes import LocalServer


async def dig(site: LocalServer, name: str) -> dns.message.Message:
    host, port = site.host_and_port("dns")
    return await dns.asyncquery.udp(dns.message.make_query(name, "A"), host, 10, port)


async def hosts(site: LocalServer, name: str) -> str:
    """Return the last digits of the addresses in the response for a path or a DNS name."""
    text = (await site.client.get(name)).text if name[0] == "/" else str(await dig(site, name))
    return "".join(sorted(set(re.findall(r"127\.0\.0\.(\d)", text))))
