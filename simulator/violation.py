"""The error that ends a run when an invariant does not hold."""


class Violation(AssertionError):
    """An invariant did not hold.  Only the simulator raises and handles this error."""

    def __init__(self, invariant: str, what: str) -> None:
        super().__init__(f"{invariant}: {what}")
        self.invariant = invariant
        self.what = what
