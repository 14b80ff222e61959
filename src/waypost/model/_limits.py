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

# The maximum length of a string that has no limit of its own, such as a check id. Consul derives
# check ids from service names, so the limit is well above `SERVICE_CHARS_MAX`.
STRING_CHARS_MAX: Final = 4_096

ITEMS_MAX: Final = 256  # The maximum length of a list or map that has no limit of its own.

# The largest number in a field that has no limit of its own. Clients in most languages use signed
# 64-bit integers. The sum of two such numbers can still be encoded in MessagePack.
NUMBER_MAX: Final = 2**63 - 1

MESSAGE_CHARS_MAX: Final = errors.MESSAGE_CHARS_MAX  # The maximum length of an error message.

# Instances

# The maximum length of a service name. The longest real names are those of Dubbo, which consist of
# a Java class name, a version and a group. Nacos limits them to 512 characters.
SERVICE_CHARS_MAX: Final = 2_048

# The maximum number of tags in an instance or a query. Traefik and Fabio are configured through
# tags, with several tags for each route.
TAGS_MAX: Final = 1_024

# The maximum total length of the tags in an instance or a query. There is no separate limit per
# tag, because a Traefik rule can list hundreds of hosts.
TAGS_CHARS_MAX: Final = 65_536

# The maximum number of named ports per instance. Real services have fewer than ten.
PORTS_MAX: Final = 256

# The maximum length of a check's notes, and of other data that is stored for Consul clients. Consul
# has no limit. The value is enough for several pages of text.
NOTES_CHARS_MAX: Final = 16_384

# The maximum length of an instance id. The limit leaves room for generated ids, which include the
# service name and the host name.
ID_CHARS_MAX: Final = 128

HOST_CHARS_MAX: Final = 253  # The maximum length of a host name. DNS has the same limit (RFC 1035).

# The maximum length of a zone, version, node name or metadata key. The limit is high enough that
# any DNS name can be used as a value.
TEXT_CHARS_MAX: Final = 253

# The maximum number of metadata pairs per instance. Consul has the same limit.
META_PAIRS_MAX: Final = 64

# The maximum length of a metadata value. Consul has the same limit.
META_VALUE_CHARS_MAX: Final = 512

# The maximum total metadata size of an instance that was registered through the Nacos API. The
# limit equals the total size of the metadata values that are allowed for a regular instance.
NACOS_META_CHARS_MAX: Final = META_PAIRS_MAX * META_VALUE_CHARS_MAX

# The maximum weight of an instance. Weights must fit in the 16-bit field of a DNS SRV record.
WEIGHT_MAX: Final = 65_535

# The maximum number of versions in a split, and of steps in a rollout. Every consumer receives the
# whole rule, and real splits have two or three versions.
RULE_ITEMS_MAX: Final = 32

# The maximum length of the text that explains an instance's health state. The text is sent to every
# watcher, so the limit is low.
WHY_CHARS_MAX: Final = 512

# The shortest allowed TTL. With a shorter TTL, a brief pause or a lost packet could cause an
# instance to be evicted.
TTL_MS_MIN: Final = 500

# The longest allowed TTL. To keep an instance registered for longer without contact, register it as
# permanent.
TTL_MS_MAX: Final = 24 * 3600 * 1000

# The maximum number of instances per service. The limit protects the registry from a faulty
# provider that keeps registering new instances.
INSTANCES_PER_SERVICE_MAX: Final = 100_000

# Health checks and nodes

# The maximum number of checks per instance or node. Computing an instance's health requires a scan
# of all its checks, so the limit keeps that scan fast.
CHECKS_PER_OWNER_MAX: Final = 64

# The maximum length of a check target or script argument. This is the customary limit for URLs.
TARGET_CHARS_MAX: Final = 2_048

# The maximum number of script arguments. Check definitions are stored in the replicated log, so
# their size must be bounded.
ARGS_MAX: Final = 64

# The maximum size of the stored check output. Consul uses the same limit by default.
OUTPUT_BYTES_MAX: Final = 4_096

# The maximum length of a probe's request body. Every node stores a copy of the body, so the limit
# is low.
BODY_CHARS_MAX: Final = 4_096

# The maximum number of HTTP headers in a probe. Check definitions are stored in the replicated log,
# so their size must be bounded.
HEADERS_MAX: Final = 32

# The maximum length of a header value. The limit leaves room for long access tokens.
HEADER_CHARS_MAX: Final = 8_192

# The shortest allowed probe interval. More frequent probes could overload the target. Consul has
# the same minimum.
INTERVAL_MS_MIN: Final = 1_000

# The longest allowed probe interval. An interval of more than a day usually means that the user
# specified the wrong time unit.
INTERVAL_MS_MAX: Final = 24 * 3_600_000

# The shortest allowed check TTL. With a shorter TTL, normal scheduling delays would be enough to
# make the check expire.
CHECK_TTL_MS_MIN: Final = 50

# The longest check TTL, ten years. Clients can use such a large TTL for a check that should never
# expire.
CHECK_TTL_MS_MAX: Final = 3_650 * 24 * 3_600_000

# The maximum number of consecutive probe results that a check may require to change status. The
# limit applies to `up_after` and `down_after`. With larger values, a check would almost never
# change its status.
IN_A_ROW_MAX: Final = 100

# The longest allowed delay before a critical instance is deregistered. Ten years effectively means
# "never".
DEREGISTER_AFTER_MS_MAX: Final = CHECK_TTL_MS_MAX

# The maximum length of a node name. Node names are usually host names, so the DNS limit applies.
NODE_CHARS_MAX: Final = 253

# Keys, lock sessions and events

# The maximum size of a key. The limit is high enough for deeply nested paths, and low enough that
# keys are cheap to compare and list.
KEY_BYTES_MAX: Final = 4_096

# The maximum size of a value. Consul has the same default limit.
VALUE_BYTES_MAX: Final = 512 * 1024

# The maximum number of operations in a transaction. Consul has the same limit.
OPERATIONS_MAX: Final = 128

# The maximum number of keys that the prefix operations of one write may cover together. A write
# cannot be split into time slices, and this many keys take about 40 ms.
TREE_KEYS_MAX: Final = 10_000

# The maximum combined length of a lock session's name, node and check ids. Lock sessions are part
# of every snapshot, so their size must be bounded.
LOCK_SESSION_CHARS_MAX: Final = 2_048

# The maximum size of an event payload. It matches Consul's default limit for user events.
PAYLOAD_BYTES_MAX: Final = 512

# The maximum length of an event's name and filters. Events are stored in memory, so their size must
# be bounded.
EVENT_TEXT_CHARS_MAX: Final = 512

# Identities

# The maximum number of patterns in an identity's grants. Permission checks scan the patterns
# linearly, so the limit keeps those checks fast.
PATTERNS_MAX: Final = 256

# The maximum length of a pattern. Identities are stored in the log and in snapshots, so their size
# must be bounded.
PATTERN_CHARS_MAX: Final = 512

# Configurations

# The maximum number of entries in one `waypost apply`, which the catalog applies in one step.
ENTRIES_MAX: Final = 1_000

# The maximum length of a source's name. It fits a long path, which is the default.
SOURCE_CHARS_MAX: Final = 512

# Native requests

# The maximum size of a frame that a node accepts from a client. The limit bounds the memory that
# the node needs to buffer input from one connection.
REQUEST_BYTES_MAX: Final = 1 << 20

# The maximum number of commands per write. Each check that the write defines counts as one more. A
# write cannot be split into time slices, and this many commands take 10 to 40 ms to apply.
COMMANDS_PER_WRITE_MAX: Final = 1_024

# The maximum length of a session id. The limit leaves room for a UUID. The id is stored with every
# instance, so longer ids would waste memory.
SESSION_CHARS_MAX: Final = 64

# The maximum length of a client id. The limit leaves room for a UUID. The id is stored with every
# write, so longer ids would bloat the log.
CLIENT_CHARS_MAX: Final = 64

# The longest deadline that a drain request may specify. The limit prevents a node from waiting
# indefinitely for unresponsive watchers.
DRAIN_MS_MAX: Final = 600_000

# HTTP requests

# The maximum combined length of the URL path and query. The default request line limit in nginx has
# the same value.
URL_BYTES_MAX: Final = 8192

# The maximum total size of the request headers. The default limit in nginx is the same (four 8 KiB
# buffers).
HEAD_BYTES_MAX: Final = 32_768

# The default size limit for request bodies. The default `client_max_body_size` in nginx has the
# same value.
BODY_BYTES_MAX: Final = 1 << 20

# The maximum number of values in a JSON body, including those in nested lists and objects. A body
# is decoded in one step, and this many values take 20 to 40 ms. The limit leaves 25 values for each
# instance of the largest batch.
JSON_VALUES_MAX: Final = 50_000

# The maximum nesting of a JSON body. Real requests need fewer than ten levels, and code that walks
# over a decoded value must stay far below Python's recursion limit.
JSON_DEPTH_MAX: Final = 100

# The maximum number of headers in a request. Apache, Envoy and HAProxy allow about 100.
HEADER_FIELDS_MAX: Final = 128

# The timeout for receiving the request line and the headers, measured from their first byte.
# Clients send them in a few packets, so the timeout only needs to cover several retransmissions.
HEAD_TIMEOUT_S: Final = 10.0

# The characters that a service name cannot contain, for use in a regular expression.
NAME_CONTROLS: Final = r"\x00-\x1f\x7f-\x9f\u2028\u2029\ufffd"

# The pattern of valid service names, for JSON Schemas.
SERVICE_PATTERN: Final = f"^[^{NAME_CONTROLS}]*[^ {NAME_CONTROLS}][^{NAME_CONTROLS}]*$"

# The pattern of valid zones, versions and similar texts, for JSON Schemas. Validation is stricter.
TEXT_PATTERN: Final = rf"^[^\x00-\x1f\x7f-\xa0]{{0,{TEXT_CHARS_MAX}}}$"
