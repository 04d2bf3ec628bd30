"""Defines all that planning and serving know of a model's files.

To *describe* a model is to have an executor read its files and report a `ModelSpec`. Its *cost* is
what the planner needs: the bytes of each layer's weights and KV cache, and where it can be split.
"""

import msgspec

from pxd.bounds import Count, Reason
from pxd.cluster.causes import Cause, Support, Supports
from pxd.cluster.model_entry import Revision
from pxd.model_options import ToolSupport
from pxd.planning.context import DEFAULT_CONTEXT
from pxd.planning.model import ModelCost

UNKNOWN_COST = ModelCost(
    layer_bytes=(), embedding_bytes=0, lm_head_bytes=0, tied=False, kv_bytes_per_token=(), splits=()
)
"""The placeholder cost of a model that is not described yet, or that was refused."""


class ModelSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A model with given options, as executors describe it. A node makes one from the files, the
    leader merges those of all kinds of software, and the plan carries the result.

    A model that nobody has described, or that is refused, has no layers.
    """

    revision: Revision = ""
    context: Count = 0
    """The model's own context, in tokens."""
    cost: ModelCost = UNKNOWN_COST
    """Without a vision encoder."""
    cost_with_vision: ModelCost | None = None
    why_no_images: Cause | None = Cause("text-model")
    """Why there is no `cost_with_vision`."""
    why_unsplit: Reason = ""
    """The executor's reason if the layers cannot be split freely."""
    tools: ToolSupport = ToolSupport()
    support: Supports = ()
    """Which nodes run it. Without any entry, all do."""

    @classmethod
    def from_costs(cls, cost: ModelCost, with_vision: ModelCost | None) -> "ModelSpec":
        """Return a spec for forecasts, of a model that no executor has described."""
        spec = cls(context=cost.context or DEFAULT_CONTEXT, cost=cost, cost_with_vision=with_vision)
        return msgspec.structs.replace(spec, why_no_images=None) if with_vision else spec

    @property
    def is_known(self) -> bool:
        return self.cost.layers > 0

    @property
    def has_vision_encoder(self) -> bool:
        """Whether the files have a vision encoder that pxd knows, even if it cannot run."""
        return self.why_no_images is None or self.why_no_images.code == "vision-refused"

    def support_for(self, *, images: bool) -> tuple[Support, ...]:
        """Return which nodes run the model. With `images`, text-only nodes count as refusing it."""
        return tuple(
            Support(support.software, "refused", support.detail)
            if images and support.problem == "text-only"
            else support
            for support in self.support
        )
