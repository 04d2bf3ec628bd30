"""Shares slots, KV blocks and steps among the sources of requests.

Sources get max-min fair shares: a source that holds more gives way to one that holds less. It
always keeps its first sequence, since computing a long prompt again costs more than the wait.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Mapping
from collections.abc import Sequence as Items

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.requests import Sequence

SHARED_DECODES = 16
"""The max decodes of one source in a step, while others use the pipeline."""


def for_shared_step(running: Iterable[Sequence]) -> list[Sequence]:
    """The sequences that the next step may serve while several sources use the pipeline.

    A source's only sequence gets steps of its own for its first token, if its prompt is short.
    Otherwise no source may make the step long with its decodes. Keeps the order of `running`.
    """
    sequences = list(running)
    counts = Counter(each.request.source for each in sequences)
    if first := [each for each in sequences if counts[each.request.source] == 1 and _is_new(each)]:
        return first
    decodes: Counter[str] = Counter()
    served = []
    for each in sequences:
        decodes[each.request.source] += each.can_decode
        if not each.can_decode or decodes[each.request.source] <= SHARED_DECODES:
            served.append(each)
    return served


class PromptCredit:
    """Limits each source's prompts to a budget of work per step, while other sources decode.

    A step takes at least a block of a prompt, which on a CPU costs as much as ten decodes. What
    exceeds the budget is a debt, which later steps pay off (deficit round robin, Shreedhar and
    Varghese 1995).
    """

    def __init__(self) -> None:
        self._debts: dict[str, float] = {}

    def debtors(self, running: Iterable[Sequence]) -> Container[str]:
        """The sources whose prompts have to wait. Debts that delay nobody are forgiven."""
        decoding = {
            each.request.source
            for each in running
            if (each.awaiting_token or each.can_decode) and not each.unscored
        }
        self._debts = {name: debt for name, debt in self._debts.items() if decoding - {name}}
        return self._debts

    def charge(self, work: Mapping[str, float], budget: float) -> None:
        """Record a step with so much `work` on the prompts of each source."""
        names = self._debts.keys() | work.keys()
        debts = {name: self._debts.get(name, 0) + work.get(name, 0) - budget for name in names}
        self._debts = {name: debt for name, debt in debts.items() if debt > 0}


def _is_new(sequence: Sequence) -> bool:
    """Whether it is ready to run, and at most two short steps from its first token."""
    if (
        len(sequence.tokens) > len(sequence.request.tokens)
        or sequence.unscored
        or not sequence.blocks
    ):
        return False
    return sequence.can_decode or 0 < sequence.prefill_left <= BLOCK_TOKENS


def rank(sequence: Sequence) -> tuple[int, int]:
    """The highest rank is preempted first. Every preemption lowers it, so that urgent requests
    cannot starve a sequence."""
    return sequence.request.priority - sequence.preemptions, sequence.admission_order


def victim_for_growth(sequence: Sequence, running: Items[Sequence]) -> Sequence | None:
    """Whom to preempt so that `sequence` gets another block; perhaps `sequence` itself. None if it
    has to wait for steps in flight. Some sequence is never chosen, so it always finishes."""
    sources = _by_source(running)
    largest = max(sources.values(), key=_blocks)
    if len(sources) > 1 and len(largest) > 1:
        candidates = largest[1:]
    else:
        candidates = [each for each in running if rank(each) >= rank(sequence)]
    return max((each for each in candidates if each.is_idle), key=rank, default=None)


def victims_for_admission(
    running: Iterable[Sequence],
    source: str,
    blocks: int,
    *,
    missing_blocks: int,
    missing_slots: int,
    ref_count: Callable[[int], int],
) -> list[Sequence]:
    """Whom to preempt for a new sequence of `source` that needs `blocks`. Empty unless they free
    all that is missing. `ref_count` says how many sequences share a block."""
    sources = _by_source(running)
    own = sources.pop(source, [])
    chosen: list[Sequence] = []
    while missing_blocks > 0 or missing_slots > 0:
        size, wanted = (
            (len, len(own) + 1) if missing_slots > 0 else (_blocks, _blocks(own) + blocks)
        )
        larger = [each for each in sources.values() if size(each) > wanted]
        idle = [(size(each), one) for each in larger for one in each[1:] if one.is_idle]
        if not idle:
            return []
        _, victim = max(idle, key=lambda pair: (pair[0], rank(pair[1])))
        sources[victim.request.source].remove(victim)
        chosen.append(victim)
        # Admission also leaves one block for each running sequence.
        missing_blocks -= 1 + sum(ref_count(block) == 1 for block in victim.blocks)
        missing_blocks -= len(victim.state_blocks)
        missing_slots -= 1
    return chosen


def _by_source(running: Iterable[Sequence]) -> dict[str, list[Sequence]]:
    """Each source's sequences, by rank."""
    sources = defaultdict(list)
    for sequence in sorted(running, key=rank):
        sources[sequence.request.source].append(sequence)
    return sources


def _blocks(sequences: Items[Sequence]) -> int:
    return sum(len(sequence.blocks) + len(sequence.state_blocks) for sequence in sequences)
