"""Sizes a model on a device that consists of several GPUs (`--tp`)."""

from msgspec.structs import replace

from pxd.planning.model import ModelCost


def cost_on_gpus(model: ModelCost, num_gpus: int) -> ModelCost:
    """Return the model with the sizes that it takes of such a device's memory.

    All its GPUs count as equally full. So what only the first one holds, such as `lm_head`, costs
    as much as what each has a copy of.
    """
    replicated = model.sharding.replicated_bytes
    if len(replicated) != model.layers:
        replicated = (0,) * model.layers
    vision = model.vision
    if vision is not None:
        vision = replace(
            vision,
            weight_bytes=vision.weight_bytes * num_gpus,
            working_bytes=vision.working_bytes * num_gpus,
        )
    kv_copies = model.sharding.count_kv_copies(num_gpus)
    return replace(
        model,
        layer_bytes=tuple(
            size + min(size, copied) * (num_gpus - 1)
            for size, copied in zip(model.layer_bytes, replicated, strict=True)
        ),
        kv_bytes_per_token=tuple(size * kv_copies for size in model.kv_bytes_per_token),
        embedding_bytes=model.embedding_bytes * num_gpus,
        lm_head_bytes=model.lm_head_bytes * num_gpus,
        mtp_bytes=0,
        vision=vision,
    )
