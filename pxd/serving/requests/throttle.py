"""Slows down a tenant whose requests keep others waiting, in a step or in the event loop.

A tenant is an API key. Each has a token bucket of seconds, which work such as compiling grammars or
parsing tool calls uses up. Work is charged afterwards, so a bucket can go into debt.
"""

from collections import defaultdict

import trio

from pxd.token_bucket import TokenBucket

TIME_FRACTION = 0.1
BURST_S = 0.5
NEGLIGIBLE_S = 0.002
"""Ordinary work takes less, and never waits."""


class Throttle:
    """Allows each tenant a `TIME_FRACTION` of the time, and `BURST_S` seconds at once."""

    def __init__(self) -> None:
        self._budgets: defaultdict[str, TokenBucket] = defaultdict(
            lambda: TokenBucket(TIME_FRACTION, BURST_S)
        )

    def charge(self, tenant: str, seconds: float) -> None:
        """Charge `seconds` without waiting. A later `charge_and_wait` waits for the debt."""
        self._budgets[tenant].charge(trio.current_time(), seconds)

    async def charge_and_wait(self, tenant: str, seconds: float) -> None:
        """Charge `seconds`, and wait until the tenant is within its share again."""
        if seconds <= NEGLIGIBLE_S:
            self.charge(tenant, 0)  # This only refills the bucket.
            return
        self.charge(tenant, seconds)
        debt_repaid_at = self._budgets[tenant].ready_at(0)
        await trio.sleep_until(debt_repaid_at)
