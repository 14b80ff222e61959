"""The agent, an optional process that serves the Consul API, DNS and xDS on one machine.

The agent has no catalog and no API handlers of its own. It forwards each request to a node, and
adds the parts that need a process on the machine:

- ``session`` combines the parts that face the registry. ``connections`` reaches a node, and
  ``needed_apis`` moves the agent away from one that lacks an API. ``reporter`` proves that the
  machine is alive, ``reconciler`` advances the ``sync_state``, and ``departure`` tracks leaving.
- ``checks`` probes the machine's services, ``check_tracker`` knows which results the catalog lacks,
  and ``check_exchange`` sends them.
- ``consul`` and ``dns`` forward requests, and respond from a ``cache`` during an outage.
  ``consul_cache`` and ``dns_cache`` build their entries, and ``dns_queues`` limits DNS queries.
- ``consul_reads`` and ``consul_writes`` retry requests, by the common rules in ``forwarding``.
- ``xds`` admits gRPC streams, ``xds_relay`` relays them, and ``xds_client`` reads their requests.
  During an outage, ``xds_fallback`` serves a stream with the resources in ``xds_cache``.
- ``clients`` decides which clients may send tokens or use the default token.
- ``lookups`` decides when the cache responds, and ``refresher`` keeps it current. ``cache_entry``
  defines its entries, and ``cache_file`` saves them.
- ``tunnels`` carries HTTP requests and xDS streams over the native port.
- ``link`` carries the native requests that must not delay the session.
- ``journal`` and ``replay`` repeat the registrations that the registry has missed or lost.
  ``journal_entries`` recognizes those requests, ``journal_comparison`` finds the lost ones, and
  ``journal_order`` sorts them.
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
