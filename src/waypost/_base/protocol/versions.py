"""The cluster version, which selects the commands, rules and file formats that a cluster uses.

All nodes must compute the same catalog from the same log, even while they run different builds.
The log therefore stores one cluster version, and a node behaves as that version specifies even if
it supports a newer one. An operator raises the version after all nodes have been upgraded, and
until then any node can be downgraded. The design follows etcd's cluster version, except that the
version is never raised automatically.

A new command, field, type or result in the log needs a new version, and so does a new snapshot
format. ``versioned`` shows how to declare that. ``docs/how-to/cluster.md`` states the policy for
users.
"""

from typing import Final

import msgspec

V1: Final = 1  # The version of Waypost 1.0, and of any log that contains no `RaiseVersion` command.
V2: Final = 2  # The version of Waypost 1.1.
V3: Final = 3  # The version of Waypost 1.2.
V4: Final = 4  # The version of Waypost 1.3.

# The highest cluster version that this build supports. New clusters start with this version.
NEWEST: Final = V4


class Build(msgspec.Struct, frozen=True, gc=False):
    """The software that a node runs."""

    version: str
    """The release number and commit, such as ``1.0.0+g1a2b3c4d``."""
    max_cluster_version: int
    """The highest cluster version that the node supports."""
