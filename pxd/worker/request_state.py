"""What the engine knows about an open request.

In its fields, "state" means that of recurrent or sliding-window layers, and a checkpoint is a saved
copy of that state.
"""

from dataclasses import dataclass

from pxd.request_options import Embed, scored_tokens
from pxd.scheduler.sampling import SamplingState
from pxd.wire import ImageSpan, NewRequest


@dataclass(eq=False, kw_only=True)
class RequestState:
    """One request on one stage."""

    seq_len: int  # tokens in the KV cache
    num_draft_tokens: int = 0  # the last tokens, which the next row may roll back
    num_scored: int  # prompt tokens that get logprobs; they are not draft tokens
    needs_history: bool  # it has penalties or a grammar, so a sample depends on earlier ones
    sampling: SamplingState | None  # only on the last stage
    is_pooled: bool = False  # its result is an embedding
    state_blocks: tuple[int, ...] = ()  # the blocks into which its offloaded checkpoint is loaded
    images: tuple[ImageSpan, ...] = ()
    has_state: bool = False  # it has run, or a checkpoint was restored
    eos: tuple[int, ...] = ()

    @property
    def lacks_state(self) -> bool:
        """Whether the request has a cached prefix, but not yet the state at its end."""
        return self.seq_len > 0 and not self.has_state

    @classmethod
    def from_new_request(
        cls, new_request: NewRequest, sampling: SamplingState | None = None
    ) -> "RequestState":
        return cls(
            seq_len=new_request.num_cached_tokens,
            num_scored=len(scored_tokens(new_request.task)),
            needs_history=new_request.sampling.needs_history,
            sampling=sampling,
            is_pooled=isinstance(new_request.task, Embed),
            state_blocks=new_request.state_blocks,
            images=new_request.images,
            eos=new_request.eos,
        )
