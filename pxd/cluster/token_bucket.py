"""Limits how often something may happen, with a token bucket."""

_ROUNDING = 1e-6


class TokenBucket:
    """Allows up to `burst` at once and `rate` per second on average. `rate` may change."""

    def __init__(self, rate: float, burst: float) -> None:
        self.rate = rate
        self._burst = burst
        self._left = burst
        self._at: float | None = None

    def has(self, now: float, amount: float = 1.0) -> bool:
        if self._at is not None:
            self._left = min(self._burst, self._left + max(0.0, now - self._at) * self.rate)
        self._at = now
        return self._left + _ROUNDING >= amount

    def take(self, now: float, amount: float = 1.0, *, reserve: float = 0.0) -> bool:
        """Take `amount` if that leaves `reserve`; return whether it did."""
        if not self.has(now, amount + reserve):
            return False
        self._left -= amount
        return True

    def charge(self, now: float, amount: float) -> None:
        """Take `amount` even if it is not there. `ready_at(0)` says when that debt is paid."""
        self.has(now)
        self._left -= amount

    def take_up_to(self, now: float, amount: int) -> int:
        """Take as much of `amount` as there is; return how much that was."""
        self.has(now)
        taken = min(amount, int(self._left + _ROUNDING))
        self._left -= taken
        return taken

    def ready_at(self, amount: float = 1.0) -> float:
        """The time at which `amount` will be available if nothing is taken until then."""
        missing = amount - self._left
        if self._at is None or missing <= _ROUNDING:
            return self._at or 0.0
        return self._at + missing / self.rate
