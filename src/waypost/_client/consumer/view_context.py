"""The state that all live views of one client share."""

import asyncio
import time

from waypost._client.consumer.node_progress import NodeProgress
from waypost._client.consumer.service_cache import ServiceCache
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.settings.namespace import DefaultNamespace


class ViewContext:
    """A client's cache and its connection to a node. ``LiveViews`` keeps the attributes current."""

    def __init__(self, channel: Channel, cache: ServiceCache, namespace: DefaultNamespace) -> None:
        self.channel = channel
        self.cache = cache
        self.namespace = namespace
        self.connection: NodeConnection | None = None
        self.node: NodeProgress | None = None
        """The progress of the latest connected node, or None if the client has never connected."""
        self.can_report = False
        """Whether traffic reports reach a node that has a quorum, and so can end a rollout."""
        self._loop = asyncio.get_running_loop()

    @property
    def has_quorum(self) -> bool:
        """Whether the client's node has a quorum, as far as the client knows."""
        return self.node is not None and not self.node.is_stale

    def last_contact_at_ms(self) -> int:
        """Return the Unix time in milliseconds at which the registry last sent data.

        Return 0 if the client is disconnected. If the node has no quorum, return the time at which
        its data was last current.
        """
        connection = self.connection  # Read once, as another thread may reset the attribute.
        if connection is None:
            return 0

        if (node := self.node) is not None and node.is_stale:
            return node.as_of_ms
        ago_s = self._loop.time() - connection.last_contact_at
        return int((time.time() - ago_s) * 1000)
