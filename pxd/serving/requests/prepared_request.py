"""Defines a request after validation and tokenization, ready to be submitted to a pipeline."""

from collections.abc import Mapping

import msgspec

from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.cluster.plans import ModelPlan
from pxd.request_options import EncoderPass, SamplingParams, Task, scored_tokens
from pxd.serving.requests.generation import (
    Generation,
)
from pxd.wire import ImageSpan


class PreparedRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A validated, tokenized request: everything that stays the same if it is retried.

    With prompt logprobs, only the prompt's first token is submitted. The pipeline's scheduler (its
    head) returns the others, the "scored" tokens, as if it had generated them.
    """

    model: ModelPlan
    vocabulary: Vocabulary
    tokens: list[int]
    text: str | None
    """The prompt as its client wrote it, if it is neither a chat nor token ids."""
    images: tuple[ImageSpan, ...]
    image_files: Mapping[bytes, bytes]
    """The image files, by digest."""
    generation: Generation
    sampling: SamplingParams
    task: Task
    eos: tuple[int, ...]
    is_user_turn: bool = False

    @property
    def output_start(self) -> int:
        """The position of the head's first output. Scored prompt tokens come as output, too."""
        return len(self.tokens) - len(scored_tokens(self.task))

    @property
    def num_placeholder_outputs(self) -> int:
        """How many output tokens need no context. An encoder's result comes as such a token."""
        return 1 if isinstance(self.task, EncoderPass) else 0

    @property
    def max_generated(self) -> int:
        """The max tokens that heads may send, including scored prompt tokens."""
        context_left = self.model.max_context + self.num_placeholder_outputs - len(self.tokens)
        max_new = min(self.generation.max_tokens or context_left, context_left)
        return max_new + len(scored_tokens(self.task))
