"""Replay xDS exchanges that were recorded from real clients.

In a transcript, ">" is a request and "<" is a response. "=" sets the version of a service, where 0
means that the service has no instances.
"""

from pathlib import Path

import pytest

from tests.compat.xds.unit.fakes import FakeResources
from waypost._compat.xds.delta import DeltaRequest, DeltaStream
from waypost._compat.xds.resources import CDS, EDS, LDS, RDS, Response
from waypost._compat.xds.sotw import SotwRequest, SotwStream

pytestmark = pytest.mark.slow

KINDS = {"LDS": LDS, "RDS": RDS, "CDS": CDS, "EDS": EDS}
TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))


def fields(words: list[str]) -> dict[str, tuple[str, ...]]:
    """Parse fields such as ``names=a,b nonce=3``."""
    return {key: tuple(value.split(",")) for key, _, value in (w.partition("=") for w in words)}


def shown(response: Response | None) -> str:
    if response is None:
        return "nothing"
    kind = next(short for short, kind in KINDS.items() if kind == response.kind)
    received = ",".join(resource.name for resource in response.resources)
    gone = ",".join(response.removed)
    return " ".join(
        filter(
            None,
            [
                f"< {kind} nonce={response.nonce}",
                received and f"sent={received}",
                gone and f"removed={gone}",
            ],
        )
    )


def receive(stream: SotwStream | DeltaStream, kind: str, sent: dict[str, tuple[str, ...]]) -> None:
    (nonce,) = sent.get("nonce", ("",))
    if isinstance(stream, SotwStream):
        refusal = stream.receive(SotwRequest(kind, sent.get("names", ()), nonce))
    else:
        refusal = stream.receive(
            DeltaRequest(kind, sent.get("subscribe", ()), sent.get("unsubscribe", ()), nonce=nonce)
        )
    assert refusal is None


@pytest.mark.parametrize("transcript", TRANSCRIPTS, ids=lambda path: path.stem)
def test_responses_match_the_recorded_transcript(transcript: Path) -> None:
    resources = FakeResources("orders")
    stream = (DeltaStream if "delta" in transcript.stem else SotwStream)(resources)

    for number, line in enumerate(transcript.read_text().splitlines(), 1):
        where = f"{transcript.name}:{number}"
        if line.startswith("<"):
            assert shown(stream.take()) == line, where
            continue
        assert shown(stream.take()) == "nothing", where
        match line.split():
            case [">", kind, *words]:
                receive(stream, KINDS[kind], fields(words))
            case ["=", service, "0"]:
                del resources.services[service]
                stream.touch([service])
            case ["=", service, version]:
                resources.services[service] = int(version)
                stream.touch([service])
            case _:
                assert line.startswith("#"), where
    assert stream.take() is None


def test_every_client_has_a_transcript() -> None:
    stems = {path.stem for path in TRANSCRIPTS}
    assert stems == {"envoy", "envoy-delta", "grpc-js", "grpcio"}
