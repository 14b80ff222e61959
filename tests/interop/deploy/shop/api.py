import asyncio
import os

from fastapi import FastAPI, Request, Response
from shop import status_for

app = FastAPI()


@app.api_route("/", methods=["GET", "POST"])
async def respond(request: Request, takes: float = 0.01) -> Response:
    status = status_for(await request.body())
    await asyncio.sleep(takes)
    return Response(str(os.getpid()), status)
