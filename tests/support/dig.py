"""A query with dnspython, which only the slow tests may import."""

import dns.asyncquery
import dns.message

from tests.support.nodes import LocalServer


async def dig(site: LocalServer, name: str) -> dns.message.Message:
    host, port = site.host_and_port("dns")
    return await dns.asyncquery.udp(dns.message.make_query(name, "A"), host, 10, port)
