"""The agent, an optional process that serves the Consul API, DNS and xDS on one machine.

The agent has no catalog and no API handlers of its own. It forwards each request to a node, and
adds the parts that need a process on the machine:

- ``session`` connects to the cluster and proves that the machine is alive. It keeps its phase in
  ``sync_state``, and ``needed_apis`` moves it away from a node that lacks an API.
- ``checks`` probes the machine's services, and ``check_exchange`` sends the results.
- ``consul`` and ``dns`` forward requests, and respond from a ``cache`` during an outage.
  ``consul_cache`` and ``dns_cache`` build their entries, and ``dns_queues`` limits DNS queries.
- ``consul_reads`` and ``consul_writes`` retry requests, by the common rules in ``forwarding``.
- ``xds`` relays gRPC streams, whose requests ``xds_client`` reads. During an outage,
  ``xds_fallback`` serves a stream with the resources in ``xds_cache``.
- ``clients`` decides which clients may send tokens or use the default token.
- ``lookups`` decides when the cache responds, and keeps it current.
- ``tunnels`` carries HTTP requests and xDS streams over the native port.
- ``link`` carries the native requests that must not delay the session.
- ``journal`` and ``replay`` repeat the registrations that the registry has missed or lost.
  ``journal_entries`` recognizes those requests.
- ``accounts`` finds the tenant whose share a request uses.

``app`` combines them. ``features/agents/sessions.py`` is the registry's side.
"""

from waypost._extensions import Command, Extension

EXTENSION = Extension(
    "Agent",
    commands={
        "agent": Command(
            "command:agent", "Serve the Consul API, DNS and xDS on this machine.", needs_server=True
        )
    },
)
