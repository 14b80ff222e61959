"""Open and close a node's links to all remote sites, and keep two links from copying one site.

A *site* is a separate registry, and a *link* keeps a local replica of one (see ``site_link``).
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from waypost._server.cluster.site_link import SiteLink
from waypost._server.registry.node import Node
from waypost._server.registry.sites.all_sites import Sites
from waypost._server.registry.sites.site import Site
from waypost.errors import Invalid

START_S: Final = 10.0
"""The maximum time that startup waits for the first snapshots from the remote sites.

The limit prevents a slow site from blocking startup.
"""


class SiteLinks:
    """The connections through which one node replicates all remote sites."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        """Create one connection per remote site. ``addresses`` maps names to connection strings."""
        self._own_cluster = ""
        self._links = [
            SiteLink(name, address, self._why_duplicate) for name, address in addresses.items()
        ]
        self.sites = [link.site for link in self._links]

    async def open(self) -> None:
        """Connect to the remote sites, and wait until each site is replicated or is unreachable."""
        for link in self._links:
            link.open()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_S):
                for link in self._links:
                    await link.was_attempted.wait()

    def serve_at(self, node: Node, own_name: str) -> Sites:
        """Attach the replicas of the remote sites to a node, and return them as ``Sites``."""
        self._own_cluster = node.cluster

        for site in self.sites:
            if site.cluster == node.cluster:
                raise Invalid(self._why_duplicate(site, site.cluster), field="site")

        for link in self._links:
            for task in link.workers:
                node.problems.watch(task, f"link to site {link.site.name}")
        return Sites(node, own_name, self.sites)

    async def close(self) -> None:
        await asyncio.gather(*(link.close() for link in self._links))

    def _why_duplicate(self, site: Site, cluster: str) -> str:
        """Return an error message if ``cluster`` is this site or another link's, or else ""."""
        taken = {
            link.claimed_cluster: f"site {link.site.name}"
            for link in self._links
            if link.site is not site
        }
        owner = "this site" if cluster == self._own_cluster else taken.get(cluster)
        if not owner:
            return ""
        return f"The address of site {site.name} points to {owner}. Correct the --site option."
