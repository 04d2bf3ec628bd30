"""Sets how long a suspected member has to answer before it is declared dead.

It follows "Lifeguard: SWIM-ing with Situational Awareness" (Dadgar, Phillips, Currey 2018) as in
memberlist: one slow observer alone should not have a member declared dead.
"""

import math

MIN_TIMEOUT_S = 3.0
"""How long a suspicion lasts, times log10(members), once `CONFIRMATIONS` more members share it."""
MAX_TIMEOUT_FACTOR = 1.5
"""How many times longer it lasts if no other member shares it."""
CONFIRMATIONS = 2
SMALL_CLUSTER_TIMEOUT_S = 6.0
"""How long it lasts if there are too few members to confirm it. A busy laptop may need that."""


class Suspicion:
    """A running suspicion against one member."""

    def __init__(self, started: float) -> None:
        self.started = started
        self._accusers: set[str] = set()

    def confirm(self, accuser: str) -> bool:
        """Count an accuser. Returns whether others should hear of it."""
        # The first accuser raised the suspicion; only those after it confirm it.
        if accuser in self._accusers or len(self._accusers) > CONFIRMATIONS:
            return False
        self._accusers.add(accuser)
        return True

    def deadline(self, num_members: int) -> float:
        """Return when to declare the member dead, given the number of live members."""
        # Neither the accused nor the first accuser can confirm.
        if num_members - 2 < CONFIRMATIONS:
            return self.started + SMALL_CLUSTER_TIMEOUT_S
        shortest = MIN_TIMEOUT_S * max(1.0, math.log10(num_members))
        num_confirmations = max(0, len(self._accusers) - 1)
        # Falls from 1 without confirmations to 0 with all of them.
        unconfirmed = 1 - math.log(num_confirmations + 1) / math.log(CONFIRMATIONS + 1)
        return self.started + shortest * (1 + max(0.0, unconfirmed) * (MAX_TIMEOUT_FACTOR - 1))
