"""Splits the memory that a node offers between weights and KV cache."""

from pxd.planning.model import PlanSettings

# The rest is for activations and the library's own buffers.
PLAN_SETTINGS = PlanSettings(weight_share=0.75, kv_share=0.2)
