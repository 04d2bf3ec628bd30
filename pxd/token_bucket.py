"""Limits how often something may happen, with a token bucket."""

_ROUNDING = 1e-6
"""Tolerates floating-point error, so that `has` is true at the time that `ready_at` returns."""


class TokenBucket:
    """Allows up to `burst` at once and `rate` per second on average. `rate` may change."""

    def __init__(self, rate: float, burst: float) -> None:
        self.rate = rate
        self._burst = burst
        self._tokens = burst
        self._refilled_at: float | None = None

    def _refill(self, now: float) -> None:
        if self._refilled_at is not None:
            elapsed_s = max(0.0, now - self._refilled_at)
            self._tokens = min(self._burst, self._tokens + elapsed_s * self.rate)
        self._refilled_at = now

    def has(self, now: float, amount: float = 1.0) -> bool:
        """Refill the bucket up to `now`, and return whether it holds `amount` tokens."""
        self._refill(now)
        return self._tokens + _ROUNDING >= amount

    def take(self, now: float, amount: float = 1.0, *, reserve: float = 0.0) -> bool:
        """Take `amount` if that leaves `reserve`; return whether it did."""
        if not self.has(now, amount + reserve):
            return False
        self._tokens -= amount
        return True

    def charge(self, now: float, amount: float) -> None:
        """Take `amount` even if it is not there. `ready_at(0)` says when that debt is paid."""
        self._refill(now)
        self._tokens -= amount

    def take_up_to(self, now: float, amount: int) -> int:
        """Take as much of `amount` as there is; return how much that was."""
        self._refill(now)
        taken = min(amount, int(self._tokens + _ROUNDING))
        self._tokens -= taken
        return taken

    def ready_at(self, amount: float = 1.0) -> float:
        """Return the time at which `amount` will be available if nothing is taken until then."""
        missing = amount - self._tokens
        if self._refilled_at is None or missing <= _ROUNDING:
            # Available already: return a time in the past.
            return self._refilled_at or 0.0
        return self._refilled_at + missing / self.rate
