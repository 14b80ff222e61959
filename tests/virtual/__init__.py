"""Run real nodes, agents and clients on virtual time. design/virtual-time.md is the guide.

Each module imports only the ones above it:

- ``clocks``: makes the ``time`` module follow the virtual process that is running.
- ``network``: machines, links, and TCP and UDP sockets in memory.
- ``patches``: replaces the other sources of randomness, such as threads.
- ``world``: the clock, the processes and their event loops.
- ``programs``: the programs of a node, an agent, a provider and a consumer.
- ``deployment``: the operations from which a scenario is written.
- ``verdict``: compares the consumers with the control.
- ``deploys``: a platform that deploys versions, and checks their shares.
- ``steps``, ``sequences`` and ``search``: generate scenarios, and shrink those that fail.
- ``plugin``: the connection to pytest.
"""

from tests.virtual import clocks

clocks.install()
