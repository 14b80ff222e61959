"""Unmodified programs under ``waypost run`` are in the graph, and lose no call in a restart."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.interop.applications.servers import FASTMCP, GRADIO, install, restart
from tests.interop.deploy.llama import server_command, write_model
from tests.support.downloads import from_conda

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(1500),  # A test may have to install its packages.
]


def test_datasette(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(monkeypatch, "datasette==0.65.7")

    restart(tmp_path, "datasette", "hook", "--", "datasette", "--host", "0.0.0.0")


def test_mlflow_server_and_sdk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(monkeypatch, "mlflow==3.19.0")
    # Each further worker and each job runner would import MLflow again.
    monkeypatch.setenv("MLFLOW_SERVER_ENABLE_JOB_EXECUTION", "false")
    command = "mlflow server --host 0.0.0.0 --workers 1 --allowed-hosts mlflow,mlflow.waypost"

    restart(tmp_path, "mlflow", "hook", "--", *command.split())


def test_new_django_project(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", tmp_path], check=True)
    with (tmp_path / "shop/settings.py").open("a") as settings:
        settings.write('ALLOWED_HOSTS = ["django", "django.waypost"]\n')

    restart(tmp_path, "django", "hook", "--", sys.executable, "manage.py", "runserver", "0:8000")


def test_openai_sdk_with_llama_cpp(tmp_path: Path) -> None:
    program = from_conda("llama-server", "llama.cpp=*=cpu*")
    _, *options = server_command(write_model(tmp_path / "tiny.gguf"), 8000, "0.0.0.0")

    # The server listens, and responds with 503, while it loads the model.
    restart(tmp_path, "llm", "wrapper", "--check", "http=/health", "--", program, *options)


def test_boto3_with_rclone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(monkeypatch, "boto3==1.45.11")
    (tmp_path / "files/bucket").mkdir(parents=True)
    options = "serve s3 files --addr 0.0.0.0:8000 --auth-key user,secret --dir-cache-time 0"

    restart(tmp_path, "s3", "wrapper", "--", from_conda("rclone", "rclone"), *options.split())


def test_gradio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Gradio 6.34 runs uvicorn in a daemon thread, so SIGTERM kills its requests."""
    install(monkeypatch, "gradio==6.34.0")
    monkeypatch.setenv("GRADIO_ANALYTICS_ENABLED", "False")

    restart(tmp_path, "gradio", "hook", "--", sys.executable, "-c", GRADIO)


def test_fastmcp(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """FastMCP 4.2 cuts the event stream of a running call as soon as uvicorn begins to stop."""
    install(monkeypatch, "fastmcp==4.2.12")

    restart(tmp_path, "tools", "hook", "--", sys.executable, "-c", FASTMCP)
