"""The agent, an optional process that serves the Consul API, DNS and xDS on one machine.

The agent has no catalog and no API handlers of its own. It forwards each request to a node, and
adds what needs a process on the machine: it probes the machine's checks, repeats lost
registrations, and responds from a cache during an outage. ``app`` builds the parts, and ``session``
combines those that face the registry. ``features/agents`` is the registry's side.

A Consul request arrives in ``consul``, which admits it and sends it to the node through
``tunnels``. ``consul_reads`` stores the response to a read in the ``cache``, by the rules in
``lookups``. ``consul_writes`` stores a registration in the ``journal``. After an outage,
``reconciler`` finds what the registry lacks, and ``replay`` sends it again. ``dns`` and ``xds``
forward their protocols in the same way, and share the cache.

Terms:

- A *side link* is a further connection to the node for native requests.
- A *lookup* is a read that finds services or their instances.
- The *default token* is the token that the agent lends to clients that send none.
- The *journal* has the latest request about each service, check and maintenance flag of this
  machine, which is the *request subject*. A request is *pending* while the registry may lack it,
  and *confirmed* once the registry has applied it.
- A *position* is the number of an arrival or a confirmation in the journal. One counter numbers
  both, so the order of any two events is known.
- The agent is *in sync* once it has sent the registrations that the registry lacked.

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
