"""Checks where a plain ``--rollback`` goes, by the commands' results and the programs' starts.

1. It starts no release that has failed the final check, and has not passed one since. A release
   that had passed, and was already running, is not the cause of such a failure.
2. After a command that has failed, even on a full disk, it goes to the last good release before it.
3. After a successful deploy, it also does. A release is good if its deploy has succeeded, or has
   failed only because db, which it leaves unchanged, was already unhealthy. That excludes a fault
   of db which a failed release may have caused.

No user can tell how far an interrupted command has come, so after one only the first rule holds.
"""

from typing import Literal, NamedTuple

from tests.unit.apps.deploy.outcomes import Violation

type Kind = Literal["deploy", "restart", "removal", "rollback", "rollback --to"]
type Result = Literal[
    "success", "failed check", "unhealthy db", "full disk", "failure", "interruption"
]


class Attempt(NamedTuple):
    """One command, as its user sees it. A release is named after its code."""

    kind: Kind
    result: Result
    release: str
    """The command's release if it runs afterward, and otherwise ""."""
    may_pass: bool
    """Whether that release is able to pass the final check."""
    started: set[str]
    """The releases of which it has started a new version."""
    running: str
    """The release that runs afterward."""
    has_fault: bool
    """Whether the history has given it a cause to fail."""
    breaks_db: bool
    """Whether db's calls fail while the release runs."""


class _Target(NamedTuple):
    release: str
    situation: str


class RollbackTargets:
    """Learns of each command, and adds the situations that it has checked to a set."""

    def __init__(self, situations: set[str]) -> None:
        self._situations = situations
        self._begun = set[str]()
        """The releases of which a program has started."""
        self._good = set[str]()
        self._may_be_good = set[str]()
        self._failed = set[str]()

        self._running = ""
        self._last_good = ""
        """The latest good release that has run, or "" if that is uncertain."""
        self._since_success = set[Result]()
        """The results of the commands since the latest successful one."""
        self._target: _Target | None = None
        """Where the next rollback must go, if that is certain."""

    def after_command(self, attempt: Attempt) -> None:
        if attempt.kind == "rollback":
            self._check(attempt)

        # An earlier attempt of this very release may have made db unhealthy.
        if attempt.result == "unhealthy db" and attempt.release in self._begun - self._good:
            attempt = attempt._replace(result="failure", may_pass=False)

        # So may an earlier release that has failed, unless its final check has shown otherwise.
        is_unchecked = self._since_success & {"interruption", "failure", "full disk"}
        if attempt.result == "unhealthy db" and is_unchecked and self._running not in self._good:
            attempt = attempt._replace(result="failure")
        if attempt.result == "success" and attempt.breaks_db and self._running not in self._good:
            attempt = attempt._replace(result="failure")

        if attempt.result == "success":
            self._target = self._target_after_success(attempt)
            self._since_success.clear()
        else:
            self._target = self._target_after_failure(attempt)
            self._since_success.add(attempt.result)

        self._last_good = self._last_good_after(attempt)
        self._note_verdict(attempt)
        self._begun |= attempt.started
        self._running = attempt.running

    def _check(self, attempt: Attempt) -> None:
        if failed := attempt.started & self._failed:
            raise Violation(f"A rollback has started a release that has failed: {min(failed)}.")
        if self._target is None:
            return

        release, situation = self._target
        reached = set(attempt.started)
        if attempt.result == "success" or not attempt.has_fault:
            reached.add(attempt.running)
            self._situations.add(situation)

        if wrong := reached - {release}:
            raise Violation(f"A {situation} has gone to {min(wrong)}, and not to {release}.")

    def _target_after_success(self, attempt: Attempt) -> _Target | None:
        if attempt.kind != "deploy" or self._last_good in ("", attempt.release):
            return None

        if "unhealthy db" in self._since_success:
            return _Target(self._last_good, "rollback to a release with an unhealthy db")
        if "failed check" in self._since_success:
            return _Target(self._last_good, "rollback past a failed release")
        return _Target(self._last_good, "rollback after a success")

    def _target_after_failure(self, attempt: Attempt) -> _Target | None:
        if attempt.result == "interruption" or attempt.kind == "rollback --to":
            return None
        if attempt.kind == "rollback":
            return None if attempt.result == "failed check" else self._target
        if not (self._last_good and self._last_good_after(attempt)):
            return None
        return _Target(self._last_good, f"rollback after the result '{attempt.result}'")

    def _last_good_after(self, attempt: Attempt) -> str:
        if attempt.result in ("success", "unhealthy db") or not attempt.running:
            return attempt.running
        if not attempt.release:
            return self._last_good

        if attempt.result == "failed check":
            is_certain = attempt.release not in self._may_be_good
        else:  # It may have failed only after the final check.
            is_certain = attempt.release == self._last_good
        return self._last_good if is_certain else ""

    def _note_verdict(self, attempt: Attempt) -> None:
        release = attempt.release
        if attempt.result == "failed check":
            if release not in self._may_be_good or release != self._running:
                self._good.discard(release)
                self._may_be_good.discard(release)
                self._failed.add(release)
        elif release and attempt.may_pass:
            self._may_be_good.add(release)
            self._failed.discard(release)
            if attempt.result in ("success", "unhealthy db"):
                self._good.add(release)
