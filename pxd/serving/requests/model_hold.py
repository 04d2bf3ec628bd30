"""The two handles with which a request uses a model. `ModelLoader` creates and tracks them.

An API request has one `ModelLease`, through which `pxd stop` can cancel it. Each of its prompts has
a `ModelHold`, which works like a reference count: a "waiting" hold asks for the model to be loaded,
and a "running" one keeps it from being evicted. Every hold must be released.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

import trio

from pxd.bounds import MAX_CONTEXT

TOKEN_GRANULARITY = 1024
"""A hold's context is rounded up to a multiple of this, since each change is gossiped."""


@dataclass(eq=False)
class ModelLease:
    """A client's request for a model. It does not keep the model loaded; a `ModelHold` does."""

    model: str
    waited_s: float = 0.0
    """Seconds until the model was loaded."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Surrounds the request, and is cancelled if somebody stops the model."""


@dataclass(eq=False)
class Backlog:
    """The choices of one API request that no pipeline has taken yet; see `IngressQueue`."""

    count: int
    model: str = ""
    key_limit: int = 0
    is_background: bool = False


@dataclass(eq=False)
class ModelHold:
    """One prompt's hold on a model. It is `running` from the moment that the model can take it
    until a head has computed it, however slowly the client reads."""

    model: str
    on_change: Callable[["ModelHold"], None]
    state: Literal["waiting", "running", "released"] = "released"
    num_tokens: int = 0
    """The context that the prompt needs; 0 until it is tokenized."""
    has_images: bool = False
    is_interrupted: bool = False
    """Whether a head has worked on the prompt, and has given it back."""
    waiting_tokens: int = 0
    """While it waits, `num_tokens` without the rounding. A small context may just fit that."""

    def set(self, state: Literal["waiting", "running"], tokens: int) -> None:
        """Set the state, and the context that the prompt needs now."""
        waiting_tokens = tokens if state == "waiting" else 0
        if tokens and state == "running":
            tokens += TOKEN_GRANULARITY // 2  # For the output.
        tokens = min(math.ceil(tokens / TOKEN_GRANULARITY) * TOKEN_GRANULARITY, MAX_CONTEXT)
        if (state, tokens, waiting_tokens) != (self.state, self.num_tokens, self.waiting_tokens):
            self.state = state
            self.num_tokens = tokens
            self.waiting_tokens = waiting_tokens
            self.on_change(self)

    def release(self) -> None:
        if self.state != "released":
            self.state = "released"
            self.on_change(self)
