"""Combines the descriptions of a model by a device's executors.

llama.cpp runs GGUF. For safetensors a device has at most two executors: a preferred one, such as
SGLang, and one that runs more. The preferred one runs every stage, unless it has failed (see
`stages/fallbacks.py`) or has refused the model. `ModelCost.refusals` tells all nodes of that.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.planning.model import MAX_REFUSAL, ExecutorRefusal, with_larger_sizes


def merge_descriptions(
    by_executor: Mapping[str, ModelDescription | ExecutorError],
) -> ModelDescription:
    """Describe a model so that either executor can run the stages of a plan.

    `by_executor` has each one's description or refusal, the preferred executor's first. Raises the
    last one's `ExecutorError` if all refuse the model.
    """
    results = dict(by_executor)
    kinds = list(results)
    preferred = results[kinds[0]]
    fallback = results[kinds[-1]]
    # Use the fallback's result if it is the only executor, or the preferred one has refused.
    combined = fallback
    has_two_executors = preferred is not fallback
    if has_two_executors and isinstance(preferred, ModelDescription):
        if isinstance(fallback, ExecutorError):
            combined = preferred
        elif reason := _find_incompatibility(preferred, fallback):
            # Count this as a refusal by the preferred executor.
            results[kinds[0]] = ExecutorError(reason)
        else:
            combined = replace(with_larger_sizes(fallback, preferred), sharding=preferred.sharding)
    if isinstance(combined, ExecutorError):
        raise combined
    refusals = (
        ExecutorRefusal(kind, str(result)[:MAX_REFUSAL])
        for kind, result in results.items()
        if isinstance(result, ExecutorError)
    )
    return replace(combined, refusals=tuple(refusals))


def _find_incompatibility(preferred: ModelDescription, fallback: ModelDescription) -> str:
    """Return why the preferred executor cannot stand in for the fallback; empty if it can.

    Split points are not compared: an executor refuses at load a stage that it cannot cut out.
    """
    if preferred.context < fallback.context:
        return f"it allows only {preferred.context:,} tokens of context"
    # The width of hidden states matters only if they can travel between stages.
    widths_differ = preferred.hidden_size != fallback.hidden_size
    if preferred.layers != fallback.layers or (preferred.splits and widths_differ):
        return "its stages are incompatible with those of other engines"
    return ""
