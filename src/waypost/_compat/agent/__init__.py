"""The agent, an optional process that serves the Consul API, DNS and xDS on one machine.

The agent has no catalog and no API handlers of its own. It forwards each request to a node, and
adds what needs a process on the machine: it probes the machine's checks, repeats lost
registrations, and responds from a cache during an outage. ``app`` builds the parts, and ``session``
combines those that face the registry. ``features/agents`` is the registry's side.

A Consul request arrives in ``consul``, which admits it and sends it to the node through
``tunnels``. ``consul_reads`` stores the response to a read in the ``cache``, by the rules in
``lookups``, which favor the reads that find services or their instances. ``consul_writes`` stores a
registration in the ``journal``. After an outage, ``reconciler`` finds what the registry lacks, and
``replay`` sends it again. ``dns`` and ``xds`` forward their protocols in the same way, and share
the cache.

The *journal* has the latest request about each service, check and maintenance flag of this machine.
Once the agent has sent all that the registry lacked, it is in sync. A client that sends no token
uses the agent's default token.

Everything that the agent limits is divided among accounts. A request's account is the identity of
its token, or the client's address while that identity is unknown (see ``accounts``).
"""

from waypost._base.extensions import Command, Extension

EXTENSION = Extension(
    "Agent",
    commands={
        "agent": Command(
            "command:agent", "Serve the Consul API, DNS and xDS on this machine.", needs_server=True
        )
    },
)
