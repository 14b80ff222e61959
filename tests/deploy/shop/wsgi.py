import os

from flask import Flask, request
from shop import status_for

app = Flask("shop")


@app.route("/", methods=["GET", "POST"])
def answer() -> tuple[str, int]:
    return str(os.getpid()), status_for(request.get_data())
