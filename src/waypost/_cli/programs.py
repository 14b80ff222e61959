"""The lists of workers and jobs."""

from typing import Final

import click

import waypost
from waypost._cli import output
from waypost._cli.client_calls import client_command, is_listed, namespace_notes
from waypost._client.registry import core_of
from waypost._protocol.native.programs import ProgramHealth

_STYLES: Final = {
    "running": "green",
    "succeeded": "green",
    "degraded": "yellow",
    "down": "red",
    "failed": "red",
    "overdue": "red",
}


@click.command("workers", short_help="List the declared workers, with their replicas.")
@client_command("list the workers")
async def list_workers(registry: "waypost.Registry") -> None:
    """List the workers that 'waypost apply' has declared, with their states and replicas.

    A replica counts while it runs under 'waypost run --file'. The versions and the hosts are those
    of the five latest replicas.
    """
    workers = await _listed(registry, "worker")
    rows = (
        (
            worker.name,
            output.styled(worker.state, _STYLES.get(worker.state, "")),
            _running_text(worker),
            _of_running(worker, "version"),
            _of_running(worker, "host"),
        )
        for worker in workers
    )

    output.print_list(
        {"workers": workers},
        ("WORKER", "STATE", "RUNNING", "VERSIONS", "HOSTS"),
        rows,
        *_notes(registry, workers),
        if_empty=_none_text(registry, "workers"),
    )


@click.command("jobs", short_help="List the declared jobs, with their latest runs.")
@client_command("list the jobs")
async def list_jobs(registry: "waypost.Registry") -> None:
    """List the jobs that 'waypost apply' has declared, each with its latest run that has ended.

    A run is recorded if it uses 'waypost run --file'.
    """
    jobs = await _listed(registry, "job")
    rows = (
        (
            job.name,
            output.styled(_job_state_text(job), _STYLES.get(job.state, "")),
            str(job.running),
            *_latest_cells(job),
        )
        for job in jobs
    )

    output.print_list(
        {"jobs": jobs},
        ("JOB", "STATE", "RUNNING", "LATEST RUN", "EXIT CODE", "VERSION", "HOST"),
        rows,
        *_notes(registry, jobs),
        if_empty=_none_text(registry, "jobs"),
    )


async def _listed(registry: "waypost.Registry", kind: str) -> list[ProgramHealth]:
    programs = await core_of(registry).programs()
    return [
        program
        for program in programs
        if program.kind == kind and is_listed(registry, program.name)
    ]


def _job_state_text(job: ProgramHealth) -> str:
    return "first run" if job.state == "never ran" and job.running else job.state


def _running_text(worker: ProgramHealth) -> str:
    if worker.running < (worker.min_instances or 0):
        return f"{worker.running}, needs {worker.min_instances}"
    return str(worker.running)


def _of_running(worker: ProgramHealth, field: str) -> str:
    values = {getattr(run, field) for run in worker.runs if run.state == "running"}
    return ", ".join(sorted(values - {""})) or "-"


def _latest_cells(job: ProgramHealth) -> tuple[str, str, str, str]:
    ended_runs = [run for run in job.runs if run.state != "running"]
    if not ended_runs:
        return "-", "-", "-", "-"

    run = ended_runs[0]
    code = run.state if run.exit_code is None else str(run.exit_code)
    return output.time_text(run.time_ms), code, run.version or "-", run.host


def _notes(registry: "waypost.Registry", programs: list[ProgramHealth]) -> list[str]:
    reasons = [f"{program.name}: {program.why}" for program in programs if program.why]
    return reasons + namespace_notes(registry)


def _none_text(registry: "waypost.Registry", table: str) -> str:
    text = f"No {table} are declared. Add [{table}.NAME] to a file, and run 'waypost apply'."
    return " ".join((text, *namespace_notes(registry)))
