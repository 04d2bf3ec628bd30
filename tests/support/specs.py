"""Makes a `ModelSpec` for tests in which a model's sizes do not matter."""

from msgspec.structs import replace

from pxd.cluster.model_spec import UNKNOWN_COST, ModelSpec


def spec(layers: int = 1, context: int = 0, revision: str = "") -> ModelSpec:
    zeros = (0,) * layers
    cost = replace(UNKNOWN_COST, layer_bytes=zeros, kv_bytes_per_token=zeros)
    return ModelSpec(cost=cost, context=context, revision=revision)
