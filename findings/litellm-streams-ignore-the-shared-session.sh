#!/usr/bin/env bash
# LiteLLM 1.108.22: acompletion(shared_session=) uses the given aiohttp session for a hosted_vllm/
# model, but not with stream=True. LiteLLM also caches the client of the first call. So the kind of
# the first call decides whether all calls use the session, or none.
#
# Observed with a middleware that counts the session's requests: [1, 1] for a plain call and then a
# stream, and [0, 0] in the other order.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check litellm==1.108.22 aiohttp==3.14.5
cat >"$folder/calls.py" <<'PYTHON'
import asyncio
import json
import sys

import aiohttp
import litellm
from aiohttp import web
from aiohttp.test_utils import TestServer


async def complete(request):
    is_stream = (await request.json()).get("stream")
    message = {"role": "assistant", "content": "a"}
    choice = {"index": 0, "finish_reason": "stop", "delta" if is_stream else "message": message}
    body = {"id": "1", "created": 1, "model": "m", "choices": [choice]}
    if not is_stream:
        return web.json_response(body)
    events = f"data: {json.dumps(body)}\n\ndata: [DONE]\n\n"
    return web.Response(text=events, content_type="text/event-stream")


async def main():
    seen = []

    async def count(request, handler):
        seen[-1] += 1
        return await handler(request)

    app = web.Application()
    app.router.add_post("/v1/chat/completions", complete)
    async with TestServer(app) as server, aiohttp.ClientSession(middlewares=[count]) as session:
        for stream in [kind == "stream" for kind in sys.argv[1:]]:
            seen.append(0)
            response = await litellm.acompletion(
                model="hosted_vllm/m",
                api_base=str(server.make_url("/v1")),
                messages=[{"role": "user", "content": "Hi"}],
                stream=stream,
                shared_session=session,
            )
            if stream:
                assert [chunk async for chunk in response]
    print(seen)
    assert seen == ([1, 1] if sys.argv[1] == "plain" else [0, 0])


asyncio.run(main())
PYTHON
export LITELLM_LOCAL_MODEL_COST_MAP=True
"$folder/bin/python" "$folder/calls.py" plain stream
"$folder/bin/python" "$folder/calls.py" stream plain
