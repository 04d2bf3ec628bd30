"""Defines the request that an ingress submits to a head.

The ingress is the node that the client talks to, and the head schedules a pipeline. After a
failure, the ingress submits the prompt and the output so far as one sequence of `tokens`.
"""

from typing import Annotated

import msgspec

from pxd.bounds import (
    MAX_CONTEXT,
    MAX_COUNT,
    MAX_TIMEOUT_S,
    Count,
    Identifier,
    SchedulingPriority,
    Timeout,
    TokenId,
)
from pxd.request_options import MAX_EOS_TOKENS, Generate, SamplingParams, Task, scored_tokens
from pxd.wire import ImageSpans, are_spans_ordered

SELF_TEST_CLIENT = "self-test"
"""The `Submission.client` of pxd's own requests, which the status does not count."""
MAX_ENGINE_FAILURES = 3
"""A request ends after so many. The last is never in a step that it shares with others."""


class Submission(msgspec.Struct, frozen=True, kw_only=True):
    """A request for the head of a pipeline."""

    pipeline: Identifier
    attempt_id: Identifier
    tokens: Annotated[tuple[TokenId, ...], msgspec.Meta(min_length=1, max_length=MAX_CONTEXT)]
    generated: Count
    """How many of the last `tokens` already belong to the output."""
    max_new: Annotated[int, msgspec.Meta(ge=1, lt=1 << 31)]
    sampling: SamplingParams
    task: Task = Generate()
    eos: Annotated[tuple[TokenId, ...], msgspec.Meta(max_length=MAX_EOS_TOKENS)]
    message_ends: Annotated[tuple[TokenId, ...], msgspec.Meta(max_length=MAX_EOS_TOKENS)] = ()
    """The tokens that close the prompt's messages; state is saved near some of them."""
    is_user_turn: bool = False
    """Whether the prompt's last message is a user's; the state after it is kept longer."""
    priority: SchedulingPriority = 0
    timeout: Timeout = MAX_TIMEOUT_S
    """In seconds from now, since the nodes' clocks differ."""
    tenant: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """The API key whose share of the pipeline the request uses. If empty, the ingress's share."""
    client: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """Clients take turns within a share."""
    cache_salt: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    suspect: bool = False
    """Whether one more failure of an engine ends the request. Even a head that has not seen the
    earlier ones then isolates it; see `pxd.scheduler.isolation`."""
    images: ImageSpans = ()
    """The head fetches the files that it needs from the ingress; see `image_files`."""

    def __post_init__(self) -> None:
        if self.images and not (
            are_spans_ordered(self.images) and self.images[-1].end < len(self.tokens)
        ):
            raise ValueError("images must be in order, and end before the last token")

    @property
    def prompt_id(self) -> int:
        """A hash of the prompt that is the same on all nodes; 0 for pxd's own prompts."""
        if self.client == SELF_TEST_CLIENT:
            return 0
        tokens = (*self.tokens, *scored_tokens(self.task)[self.generated :])
        num_output = max(self.generated - len(scored_tokens(self.task)), 0)
        # Unlike bytes, integers have the same hash in every process.
        images = tuple(int.from_bytes(span.digest) for span in self.images)
        return 1 + hash((tokens[: len(tokens) - num_output], images)) % (MAX_COUNT - 1)
