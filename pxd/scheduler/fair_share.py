"""Shares the decodes and prefill work of each step among the sources (tenants) of requests."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import Sequence

MAX_DECODES_PER_SOURCE = 16
"""The max decodes of one source in a step, while others use the pipeline."""


def select_for_shared_step(running: Iterable[Sequence]) -> list[Sequence]:
    """Return the sequences that the next step may serve while several sources use the pipeline.

    If a source's only sequence is close to its first token, it is served ahead of the others.
    Otherwise each source is limited to `MAX_DECODES_PER_SOURCE` decodes. Keeps the order of
    `running`.
    """
    sequences = list(running)
    num_running = Counter(seq.request.source for seq in sequences)
    newcomers = [
        seq
        for seq in sequences
        if num_running[seq.request.source] == 1 and _is_near_first_token(seq)
    ]
    if newcomers:
        return newcomers
    num_decodes: Counter[str] = Counter()
    served = []
    for sequence in sequences:
        if sequence.can_decode:
            source = sequence.request.source
            num_decodes[source] += 1
            if num_decodes[source] > MAX_DECODES_PER_SOURCE:
                continue
        served.append(sequence)
    return served


class PromptCredit:
    """Limits each source's prompts to a budget of work per step, while other sources decode.

    A step takes at least a block of a prompt, which on a CPU costs as much as ten decodes. What
    exceeds the budget is a debt, which later steps pay off (deficit round robin, Shreedhar and
    Varghese 1995).
    """

    def __init__(self) -> None:
        self._debts: dict[str, float] = {}  # by source, in the unit of `batch.total_work`

    def sources_in_debt(self, running: Iterable[Sequence]) -> Container[str]:
        """Forgive the debts that delay nobody, and return the sources whose prompts must wait."""
        decoding = {
            seq.request.source
            for seq in running
            if (seq.is_awaiting_token or seq.can_decode) and not seq.is_scoring_prompt
        }
        # Keep a debt only while some other source decodes.
        self._debts = {source: debt for source, debt in self._debts.items() if decoding - {source}}
        return self._debts

    def charge(self, work: Mapping[str, float], budget: float) -> None:
        """Charge each source for its prefill `work` in one step, and credit it with `budget`."""
        sources = self._debts.keys() | work.keys()
        debts = {
            source: self._debts.get(source, 0) + work.get(source, 0) - budget for source in sources
        }
        self._debts = {source: debt for source, debt in debts.items() if debt > 0}


def _is_near_first_token(sequence: Sequence) -> bool:
    """Whether a sequence is ready to run, and at most two short steps from its first token."""
    has_output = len(sequence.tokens) > len(sequence.request.tokens)
    if has_output or sequence.is_scoring_prompt or not sequence.blocks:
        return False
    return sequence.can_decode or 0 < sequence.num_prefill_left <= BLOCK_TOKENS
