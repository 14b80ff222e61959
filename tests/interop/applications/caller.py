"""Calls the service in its argument until it is killed, and prints "ok" or the error of each call.

This program does not import Waypost, and the SDKs' own retries are off.
"""

import asyncio
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from urllib.request import urlopen

Call = Callable[[], bool]
OVERLAP = 8
PAUSE_S = 0.05
"""Far shorter than a restart, but long enough to leave most of the CPU to the new server."""


def datasette() -> Call:
    def call() -> bool:
        with urlopen("http://datasette.waypost/_memory.json?sql=select+6*7") as response:
            return b"[[42]]" in response.read()

    return call


def django() -> Call:
    session = import_module("requests").Session()
    return lambda: "Congratulations" in session.get("http://django.waypost/").text


def mlflow() -> Call:
    os.environ["MLFLOW_HTTP_REQUEST_MAX_RETRIES"] = "0"
    client = import_module("mlflow").MlflowClient("http://mlflow.waypost")
    run = client.create_run("0").info.run_id

    def call() -> bool:
        client.set_tag(run, "time", value := str(time.time()))
        return bool(client.get_run(run).data.tags["time"] == value)

    return call


def llm() -> Call:
    openai = import_module("openai")
    client = openai.OpenAI(base_url="http://llm.waypost/v1", api_key="key", max_retries=0)

    def call() -> bool:
        stream = client.chat.completions.create(
            model="tiny", messages=[{"role": "user", "content": "Hi"}], max_tokens=9, stream=True
        )
        return "".join(chunk.choices[0].delta.content or "" for chunk in stream) == "a" * 9

    return call


def s3() -> Call:
    config = import_module("botocore.config").Config(retries={"total_max_attempts": 1})
    session = import_module("boto3").Session("user", "secret", region_name="us-east-1")
    client = session.client("s3", endpoint_url="http://s3.waypost", config=config)

    def call() -> bool:
        key = str(time.time_ns())  # Each replica caches the checksums of its own uploads.
        client.put_object(Bucket="bucket", Key=key, Body=(body := os.urandom(1000)))
        return bool(client.get_object(Bucket="bucket", Key=key)["Body"].read() == body)

    return call


def overlapping(call: Call) -> Call:
    """Make a slow call many times at once, so that every replica always has a request."""
    threads = ThreadPoolExecutor(OVERLAP)
    running = deque(threads.submit(call) for _ in range(OVERLAP))

    def next_result() -> bool:
        running.append(threads.submit(call))
        return running.popleft().result()

    return next_result


def gradio() -> Call:
    # Gradio's own client sends two requests per call, which must reach the same replica.
    post, url = import_module("requests").post, "http://gradio.waypost/gradio_api/run/shout"
    return overlapping(lambda: bool(post(url, json={"data": ["a"]}).json()["data"] == ["A"]))


def tools() -> Call:
    client_class = import_module("fastmcp").Client

    async def call() -> bool:
        async with client_class("http://tools.waypost/mcp", timeout=60) as client:
            return bool((await client.call_tool("shout", {"text": "a"})).data == "A")

    return overlapping(lambda: asyncio.run(call()))


def main() -> None:
    call = globals()[sys.argv[1]]()
    while True:
        try:
            print("ok" if call() else "wrong response", flush=True)
        except Exception as error:
            print(repr(error), flush=True)
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main()
