"""The limits on the size of every request and of every field in it.

``model`` and ``_base/protocol/health_checks`` enforce the limits of instances and checks, and
``_base/protocol/field_limits`` enforces the rest. ``design/protocol.md`` has a table of them.

The limits are checked before a write is proposed, and never when a log or snapshot is loaded. Data
that was stored under a higher limit therefore stays readable. The catalog also applies
``INSTANCES_PER_SERVICE_MAX``, ``CHECKS_PER_OWNER_MAX``, ``OUTPUT_BYTES_MAX`` and
``OPERATIONS_MAX``, so changing one of those requires a new cluster version.
"""

from typing import Final

from waypost import errors

# All fields

# For a string that has no limit of its own, such as a check id. Consul derives check ids from
# service names, so the limit is well above `SERVICE_CHARS_MAX`.
STRING_CHARS_MAX: Final = 4_096

ITEMS_MAX: Final = 256  # For a list or map that has no limit of its own.

# For a number that has no limit of its own. Clients in most languages use signed 64-bit integers.
# The sum of two such numbers can still be encoded in MessagePack.
NUMBER_MAX: Final = 2**63 - 1

MESSAGE_CHARS_MAX: Final = errors.MESSAGE_CHARS_MAX  # For an error message.

# Instances

# The longest real names are those of Dubbo, which consist of a Java class name, a version and a
# group. Nacos limits them to 512 characters.
SERVICE_CHARS_MAX: Final = 2_048

# Per instance or query. Traefik and Fabio are configured through tags, with several for each route.
TAGS_MAX: Final = 1_024

# For all of those tags together. A single tag has no limit of its own, because a Traefik rule can
# list hundreds of hosts.
TAGS_CHARS_MAX: Final = 65_536

PORTS_MAX: Final = 256  # Named ports per instance. Real services have fewer than ten.

# For a check's notes, and other data that is stored for Consul clients. Consul has no limit, and
# this is enough for several pages of text.
NOTES_CHARS_MAX: Final = 16_384

# Leaves room for generated instance ids, which include the service name and the host name.
ID_CHARS_MAX: Final = 128
HOST_CHARS_MAX: Final = 253  # As in DNS (RFC 1035).
TEXT_CHARS_MAX: Final = 253  # For a zone, version, node name or metadata key. Any DNS name fits.
META_PAIRS_MAX: Final = 64  # Per instance, as in Consul.
META_VALUE_CHARS_MAX: Final = 512  # As in Consul.
# An instance from the Nacos API may have as much metadata in total as the values of any other.
NACOS_META_CHARS_MAX: Final = META_PAIRS_MAX * META_VALUE_CHARS_MAX
WEIGHT_MAX: Final = 65_535  # Weights must fit in the 16-bit field of a DNS SRV record.

# The versions in a split, and the steps in a rollout. Every consumer receives the whole rule, and
# real splits have two or three versions.
RULE_ITEMS_MAX: Final = 32

WHY_CHARS_MAX: Final = 512  # The reason for an instance's health is sent to every watcher.
TTL_MS_MIN: Final = 500  # With less, a brief pause or a lost packet could evict an instance.
# To stay longer without contact, an instance must be permanent.
TTL_MS_MAX: Final = 24 * 3600 * 1000
# Protects the registry from a faulty provider that keeps registering new instances.
INSTANCES_PER_SERVICE_MAX: Final = 100_000

# Health checks and nodes

# Per instance or node. Computing an instance's health scans all its checks, which must stay fast.
CHECKS_PER_OWNER_MAX: Final = 64
TARGET_CHARS_MAX: Final = 2_048  # For a target or script argument. It is the usual URL limit.
ARGS_MAX: Final = 64  # Script arguments. Check definitions are stored in the replicated log.
OUTPUT_BYTES_MAX: Final = 4_096  # Stored check output, as in Consul by default.
BODY_CHARS_MAX: Final = 4_096  # A probe's request body, of which every node stores a copy.
HEADERS_MAX: Final = 32  # A probe's HTTP headers, which are stored in the replicated log.
HEADER_CHARS_MAX: Final = 8_192  # For a value. It leaves room for long access tokens.
INTERVAL_MS_MIN: Final = 1_000  # As in Consul. More frequent probes could overload the target.
INTERVAL_MS_MAX: Final = 24 * 3_600_000  # More than a day usually means a wrong time unit.
CHECK_TTL_MS_MIN: Final = 50  # With less, normal scheduling delays would make a check expire.
CHECK_TTL_MS_MAX: Final = 3_650 * 24 * 3_600_000  # Ten years, for a check that never expires.

# The consecutive probe results in `up_after` and `down_after`. With larger values, a check would
# almost never change its status.
IN_A_ROW_MAX: Final = 100

# How long a critical instance may stay registered. Ten years effectively means "never".
DEREGISTER_AFTER_MS_MAX: Final = CHECK_TTL_MS_MAX
NODE_CHARS_MAX: Final = 253  # Node names are usually host names, so the DNS limit applies.

# Keys, lock sessions and events

KEY_BYTES_MAX: Final = 4_096  # Deeply nested paths fit, and keys stay cheap to compare and list.
VALUE_BYTES_MAX: Final = 512 * 1024  # As in Consul by default.
OPERATIONS_MAX: Final = 128  # Per transaction, as in Consul.

# The keys that the prefix operations of one write may cover together. A write cannot be split into
# time slices, and this many keys take about 40 ms.
TREE_KEYS_MAX: Final = 10_000

# For a lock session's name, node and check ids together. Lock sessions are part of every snapshot.
LOCK_SESSION_CHARS_MAX: Final = 2_048
PAYLOAD_BYTES_MAX: Final = 512  # For an event, as for Consul's user events by default.
EVENT_TEXT_CHARS_MAX: Final = 512  # For an event's name and filters, which are stored in memory.

# Identities

PATTERNS_MAX: Final = 256  # In an identity's grants. Permission checks scan them linearly.
PATTERN_CHARS_MAX: Final = 512  # Identities are stored in the log and in snapshots.

# Configurations

ENTRIES_MAX: Final = 1_000  # In one `waypost apply`, which the catalog applies in one step.
SOURCE_CHARS_MAX: Final = 512  # A source's name is by default a path, which may be long.

# Native requests

# For a frame from a client. It bounds the memory that buffers the input from one connection.
REQUEST_BYTES_MAX: Final = 1 << 20

# Each check that a write defines counts as one more command. A write cannot be split into time
# slices, and this many commands take 10 to 40 ms to apply.
COMMANDS_PER_WRITE_MAX: Final = 1_024

# These ids have room for a UUID.
SESSION_CHARS_MAX: Final = 64  # A longer id would waste memory in every instance.
CLIENT_CHARS_MAX: Final = 64  # A longer id would bloat every write in the log.

# For a drain's deadline, so that a node does not wait indefinitely for unresponsive watchers.
DRAIN_MS_MAX: Final = 600_000

# HTTP requests

URL_BYTES_MAX: Final = 8192  # The path and query, as for the request line in nginx by default.
HEAD_BYTES_MAX: Final = 32_768  # All request headers, as in nginx by default (four 8 KiB buffers).
# The default for request bodies, as for `client_max_body_size` in nginx.
BODY_BYTES_MAX: Final = 1 << 20

# The values in a JSON body, including those in nested lists and objects. A body is decoded in one
# step, and this many take 20 to 40 ms. That leaves 25 for each instance of the largest batch.
JSON_VALUES_MAX: Final = 50_000

HEADER_FIELDS_MAX: Final = 128  # Per request. Apache, Envoy and HAProxy allow about 100.

# For the request line and the headers, from their first byte. Clients send them in a few packets,
# so the timeout only needs to cover several retransmissions.
HEAD_TIMEOUT_S: Final = 10.0

# The characters that a service name cannot contain, for use in a regular expression.
NAME_CONTROLS: Final = r"\x00-\x1f\x7f-\x9f\u2028\u2029\ufffd"
# The valid service names, for JSON Schemas.
SERVICE_PATTERN: Final = f"^[^{NAME_CONTROLS}]*[^ {NAME_CONTROLS}][^{NAME_CONTROLS}]*$"
# The valid zones, versions and similar texts, for JSON Schemas. Validation is stricter.
TEXT_PATTERN: Final = rf"^[^\x00-\x1f\x7f-\xa0]{{0,{TEXT_CHARS_MAX}}}$"
