"""Postpone the exception of a signal handler until the interrupted code reaches a safe point."""


class Deferral:
    """Lets code ask a signal handler to postpone its exception until end() is called.

    Attributes:
        is_active: Whether the handler should store its exception in `pending` instead of raising.
        pending: The postponed exception, or None.
    """

    def __init__(self) -> None:
        self.is_active = False
        self.pending: BaseException | None = None

    def end(self) -> None:
        """Stop postponing, and raise the postponed exception if there is one."""
        self.is_active = False
        error, self.pending = self.pending, None
        if error:
            raise error
