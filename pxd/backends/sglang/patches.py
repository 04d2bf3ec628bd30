"""pxd's patches to SGLang, and the private names that this backend uses.

Call these functions after `import_sglang`.

Tests fail if the installed release is not in `CHECKED_ON`, or if a listed name is gone.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from pxd.backends.sglang.required_release import VERSION
from pxd.patches import Patch

CHECKED_ON = {"sglang": (VERSION,)}
PRIVATE_NAMES = (
    "sglang.srt.model_executor.forward_batch_info:ForwardBatch._init_num_token_non_padded",
    "torch.distributed:ProcessGroupNCCL.Options._timeout",
    "torch.utils._pytree:tree_leaves",
)

_MODELS = Patch("sglang.srt.models.registry:ModelRegistry.models")
_POOL_SIZES = Patch(
    "sglang.srt.mem_cache.kv_cache_configurator:KVCacheConfigurator._resolve_memory_pool_config"
)
_WARM_UP = Patch("sglang.srt.model_executor.runner.base_runner:BaseRunner._warmup_pp_kernels")
_TUNING_KEY = Patch("sglang.srt.model_executor.runner.flashinfer_autotune:_autotune_cache_key")
_READ_WEIGHTS = Patch("sglang.srt.model_loader.loader:DefaultModelLoader._get_all_weights")
_EMBEDDING = Patch("sglang.srt.layers.vocab_parallel_embedding:VocabParallelEmbedding.__init__")
_LOGITS = Patch("sglang.srt.layers.logits_processor:LogitsProcessor.__init__")


def register_model(model: type) -> None:
    """Add a model class to SGLang's registry, which `import_sglang` leaves empty.

    Remove this when SGLang imports only the model that it loads.
    """
    _MODELS.current()[model.__name__] = model


def declare_layer_range(model_class: Any, layers: range) -> None:
    """Tell SGLang which layers the stage has, if the model's class does not. SGLang would otherwise
    allocate KV for the layers of all stages.

    Remove this when SGLang takes the range from its pipeline's partition.
    """
    if not hasattr(model_class, "start_layer"):
        model_class.start_layer = layers.start
        model_class.end_layer = layers.stop


def override_pool_sizes(pools: Any) -> AbstractContextManager[None]:
    """Keep SGLang from sizing its pools by the free memory.

    Remove this when SGLang takes exact sizes after it has loaded the weights.
    """
    return _POOL_SIZES.applied(lambda *_: (pools, None))  # None: no budget for sparse KV


def skip_pipeline_warmup() -> AbstractContextManager[None]:
    """Within the context, keep a split model on a GPU from warming up with about a hundred prompts.

    They would delay every load, and the longest, of 2,048 tokens, may need more memory than the
    plan leaves for steps.

    Remove this when SGLang has a setting for that.
    """
    return _WARM_UP.applied(lambda _: None)


def override_make_layers(
    module: str, make_layers: Callable[..., Any]
) -> AbstractContextManager[None]:
    """Within the context, make the models in `module` build their layers with `make_layers`.

    Remove this when SGLang's Qwen3-Next has pipeline stages.
    """
    return Patch(f"{module}:make_layers").applied(make_layers)


def ignore_ids_beside_embeddings(body: Any) -> None:
    """Keep Gemma 4's decoder from failing when SGLang passes both token ids and their embeddings,
    as it does for a prompt with images.

    Remove this when `Gemma4TextModel` accepts both, as SGLang's other models do.
    """

    def drop_ids(_body: Any, args: tuple[Any, ...]) -> tuple[Any, ...]:
        _ids, positions, batch, embeddings, *others = args
        return args if embeddings is None else (None, positions, batch, embeddings, *others)

    body.register_forward_pre_hook(drop_ids)


def disable_fixed_layer_list(body: Any) -> None:
    """Keep a dense Qwen3.5 on one GPU from its shortcut for prompts. That always runs the layers of
    its first pass, which validation ends early, and returns no input for a next stage.

    Remove this when the shortcut honors `end_layer` and `is_last_rank`.
    """
    body._plain_eager_layers = False


def key_tuning_by(source: str) -> AbstractContextManager[None]:
    """Within the context, have FlashInfer's tuning saved under the model's own directory. SGLang
    would use the temporary one that it loads from, and so tune again at every load.

    Remove this when SGLang's key depends only on the model's configuration.
    """
    from sglang.srt.runtime_context import get_model

    make_key = _TUNING_KEY.current()

    def make_lasting_key(**options: Any) -> Any:
        with get_model().override(model_path=source):
            return make_key(**options)

    return _TUNING_KEY.applied(make_lasting_key)


def transform_loaded_weights(
    transform: Callable[[Iterator[Any]], Iterator[Any]],
) -> AbstractContextManager[None]:
    """Within the context, pass the (name, tensor) pairs that SGLang reads through `transform`.

    SGLang has no other way to filter tensors, and does not report those that it skips.

    Remove this when SGLang's loader takes a filter, and reports unused tensors.
    """
    read = _READ_WEIGHTS.current()
    return _READ_WEIGHTS.applied(lambda *args, **kwargs: transform(read(*args, **kwargs)))


@contextmanager
def disable_vocab_sharding() -> Iterator[None]:
    """Keep models that are built within the context from sharding their embedding and `lm_head`.

    Every rank embeds by itself, and only rank 0 computes logits. So ranks need only all-reduces.

    Remove this when SGLang has a setting for that.
    """

    def with_options(original: Any, **options: bool) -> Callable[..., None]:
        return lambda *args, **kwargs: original(*args, **kwargs | options)

    embedding = with_options(_EMBEDDING.current(), enable_tp=False, use_attn_tp_group=False)
    logits = with_options(_LOGITS.current(), skip_all_gather=True)
    with _EMBEDDING.applied(embedding), _LOGITS.applied(logits):
        yield
