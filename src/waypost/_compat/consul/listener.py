"""Connect the Consul API to a node."""

import asyncio

from waypost._compat.consul.app import ConsulApi
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.listeners import ExtensionListener, HttpListener, ListenerContext


class ConsulListener(ExtensionListener):
    """The Consul API has no port of its own. Agents reach it through the native port."""

    api: ConsulApi

    def attach(self, context: ListenerContext) -> None:
        super().attach(context)
        # The API observes the log (see ``nomad_history``), so it must already exist while the node
        # catches up.
        self.api = ConsulApi(
            context.features,
            context.registry.unfiltered,
            context.advertised,
            self.config.datacenter,
            allows_query_token=self.config.api_options.get("allow_query_token", False),
        )

    def http_api(self) -> ConsulApi:
        return self.api

    def accept_tunnel(self, agent: ForwardingAgent, is_tls: bool) -> asyncio.Protocol:
        return self.context.running(HttpListener, "http").server.accept_tunnel(agent, is_tls)
