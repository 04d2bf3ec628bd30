"""Defines what every engine knows about an open request."""

from dataclasses import dataclass

from pxd.engine.sampling import SamplingState


@dataclass(eq=False)
class Request:
    """One request on a stage, whose KV holds `length` positions, of which the last
    `num_draft_tokens` may be taken back, or any if it `drafts`. Only the last stage has a
    `sampler`. `given` is how many tokens the request's `SamplingParams` gives."""

    number: int
    sampler: SamplingState | None
    length: int = 0
    num_draft_tokens: int = 0
    given: int = 0
    drafts: bool = False
