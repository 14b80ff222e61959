"""A client program that runs in an environment with either py-consul or python-consul2.

py_client.py HOST:PORT watch SERVICE    Watch a service, and print its passing ids on each change.
py_client.py HOST:PORT do               Execute input lines of [method, arguments, keywords].
"""

import functools
import json
import os
import sys
import time

import consul


def main() -> None:
    host, _, port = sys.argv[1].rpartition(":")
    client = consul.Consul(host=host, port=int(port), **json.loads(os.environ.get("OPTIONS", "{}")))
    if sys.argv[2] == "watch":
        watch(client, sys.argv[3])
    for line in sys.stdin:
        method, arguments, keywords = json.loads(line)
        keywords = {
            name: getattr(consul.Check, value["check"])(*value["with"])
            if isinstance(value, dict) and "check" in value
            else value
            for name, value in keywords.items()
        }
        try:
            response = functools.reduce(getattr, method.split("."), client)(*arguments, **keywords)
        except consul.ConsulException as error:
            response = {"error": type(error).__name__}
        print(json.dumps(response), flush=True)


def watch(client: consul.Consul, service: str) -> None:
    index = None
    while True:
        try:
            index, found = client.health.service(service, index=index, passing=True, wait="20s")
        except Exception as error:
            print(repr(error), file=sys.stderr, flush=True)
            index = None
            time.sleep(0.1)  # Don't spin while the node is down.
        else:
            print(json.dumps(sorted(each["Service"]["ID"] for each in found)), flush=True)


main()
