"""Lets a stage tell which prompt has failed, although it may see only hidden states."""

from typing import NamedTuple

from pxd.wire import Nack, Step

MAX_OPEN_PROMPTS = 4096
"""No engine runs so many requests, but a faulty head might never release any."""


class FailedStep(NamedTuple):
    """What a failed step is evidence of."""

    number: int | None
    """None if the work at fault was no step, but a request's image."""
    is_self_test: bool
    prompt_id: int | None
    """The prompt that has failed alone; None if others may be the cause."""


class OpenPrompts:
    """The `NewRequest.prompt_id` of each request that is open on a stage."""

    def __init__(self) -> None:
        self._session: int | None = None
        self._prompt_ids: dict[int, int] = {}

    def update(self, step: Step) -> None:
        """Note a step that opens or releases requests."""
        if step.session != self._session:
            self._session = step.session
            self._prompt_ids.clear()
        for request_id in step.releases:
            self._prompt_ids.pop(request_id, None)
        for request in step.new_requests:
            self._prompt_ids[request.request_id] = request.prompt_id
        while len(self._prompt_ids) > MAX_OPEN_PROMPTS:
            del self._prompt_ids[next(iter(self._prompt_ids))]

    def blame(self, step: Step, nack: Nack | None = None) -> FailedStep:
        """Describe a step that the engine has refused with `nack`, or in which it has died."""
        self.update(step)
        culprits = {row.request_id for row in step.rows}
        if nack and nack.code == "out-of-memory":
            culprits |= self._prompt_ids.keys()  # They all take memory.
        elif nack:
            culprits = culprits.intersection(nack.request_ids) or culprits
        prompt_id = self._prompt_ids.get(culprits.pop()) if len(culprits) == 1 else None
        return FailedStep(step.step, step.is_self_test, prompt_id or None)
