"""Instances and checks that are valid, but whose values do not fit the formats of some APIs.

Every service name starts with ``odd``, so that one grant covers all of them.
"""

import json

from waypost._base.protocol.health_checks import Check
from waypost.model import Instance

NAMES = (
    'odd-"r&d"',
    "odd-<b>]]>",
    "odd\\",
    "odd,orders",
    "odd: %s {0} *",
    "odd-\uffff\U0001f600",
    "odd-\u00df",
    "odd-ss",
    "odd." + "x" * 70,
)
_EUREKA: tuple[dict[str, str], ...] = (
    {"metadata.": "x", "dataCenterInfo.metadata.": "x"},
    {"hostName": "", "vipAddress": "", "sid": "", "homePageUrl": "\0<&"},
    *(
        dict.fromkeys(("countryId", "port", "securePort", "lastDirtyTimestamp"), number)
        | dict.fromkeys(("renewalIntervalInSecs", "durationInSecs"), number)
        for number in ("2147483648", "9" * 19, "-1", "\u0663")
    ),
    {"dataCenterInfo.name": "Elsewhere"},
    {"dataCenterInfo.class": "com.example.Center"},
    {"dataCenterInfo.metadata.rack": "7"},
    {"dataCenterInfo.name": "Amazon"},
    {"dataCenterInfo.name": "Amazon", "dataCenterInfo.metadata.@class": "x"},
    {"dataCenterInfo.name": "Netflix", "dataCenterInfo.metadata.name": "x"},
)
_CONSUL: tuple[object, ...] = (
    {"warning": 2**63},
    {"tagged": {"lan": {"Port": 2**63}}},
    {"id": "orders-1", "address": "\0", "kind": "?"},
    [],
)
_METADATA: tuple[dict[str, str], ...] = (
    *(
        {"eureka.hostName": "h"} | {f"eureka.{key}": value for key, value in pairs.items()}
        for pairs in _EUREKA
    ),
    *({"consul": json.dumps(extras)} for extras in _CONSUL),
    {"consul": '{"x":' + "[" * 2_000 + "]" * 2_000 + "}"},
    {"nacos.service": "odd", "eureka.hostName": "h", "eureka.countryId": "1" * 5_000},
    {"nacos.service": "@@", "nacos.group": "", "preserved.heart.beat.timeout": "\u0663"},
    {"@class": "x", "$": "\0\ufffe", "<a b>": "]]>", "1": "", "metadata": "x", "a:b": "_.zzzz"},
    {"\u00e9" * 200: "a key that is long when it is escaped"},
    {"waypost-site": "\n", "waypost-site-as-of": "9" * 400, "waypost-sync": ",", "weight": "nan"},
)
INSTANCES = (
    *(Instance(name, "o", "127.6.6.6", 1) for name in NAMES),
    *(
        Instance("odd", f"m-{n}", "127.6.6.6", 1, meta=meta, node="m1")
        for n, meta in enumerate(_METADATA)
    ),
    Instance("odd", "eureka:", "127.6.6.6", 1, weight=5e-324),
    Instance("odd", "eureka:@00", "..%.invalid", 65_535, weight=65_535),
    Instance("odd", "label", "x" * 240 + ".invalid", 1, zone='"<', version="\\", node='a/"b" <'),
    Instance("odd", "tags", "::1%lo", 1, tags=("", ",", "\u00e9", '"'), ports={"<": 1, "-": 2}),
)
_EXTERNAL: tuple[object, ...] = (
    [],
    {"Node": "web-1", "CheckID": "serfHealth", "ServiceName": "orders", "Status": "critical"},
    {"Type": 1, "ExposedPort": 2**63, "Definition": []},
    {"Definition": {"HTTP": 1, "Header": {"a": "b"}, "Interval": "soon", "TimeoutDuration": []}},
    {"Definition": {"Timeout": "9" * 30 + "s", "tlsskipverify": "no", "TCPUseTLS": 1}},
)
CHECKS = tuple(
    Check(f"c-{number}", kind="manual", external=text)
    for number, text in enumerate(("not JSON", *map(json.dumps, _EXTERNAL)))
)
