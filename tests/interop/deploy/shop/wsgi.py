import os
import time

from flask import Flask, request
from shop import status_for

app = Flask("shop")


@app.route("/", methods=["GET", "POST"])
def respond() -> tuple[str, int]:
    time.sleep(float(request.args.get("takes", 0)))
    return str(os.getpid()), status_for(request.get_data())
