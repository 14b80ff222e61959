"""The error that ends a run when an invariant does not hold."""


class Violation(AssertionError):
    """Raised when an invariant is violated. Only the simulator raises and catches it."""

    def __init__(self, invariant: str, description: str) -> None:
        super().__init__(f"{invariant}: {description}")
        self.invariant = invariant
        self.description = description
