"""Combines the descriptions of a model by a device's executors.

llama.cpp runs GGUF. For safetensors a device has at most two executors: a preferred one, such as
SGLang, and one that runs more. The preferred one runs every stage, unless it has failed (see
`fallbacks.py`) or has refused the model. `ModelCost.refusals` tells all nodes of that.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.planning.model import MAX_REFUSAL, ExecutorRefusal, with_larger_sizes


def combine(found: Mapping[str, ModelDescription | ExecutorError]) -> ModelDescription:
    """Describe a model so that either executor can run the stages of a plan. `found`
    has their answers, the preferred one first. Raises the last one's error if all refuse it."""
    answers = dict(found)
    (preferred, own), *_ = answers.items()
    *_, other = answers.values()
    if own is not other and isinstance(own, ModelDescription):
        if isinstance(other, ExecutorError):
            other = own
        elif why := _difference(own, other):
            answers[preferred] = ExecutorError(why)
        else:
            other = with_larger_sizes(other, own)
    if isinstance(other, ExecutorError):
        raise other
    refusals = (
        ExecutorRefusal(kind, str(answer)[:MAX_REFUSAL])
        for kind, answer in answers.items()
        if isinstance(answer, ExecutorError)
    )
    shardings = (
        (kind, answer.sharding)
        for kind, answer in answers.items()
        if isinstance(answer, ModelDescription)
    )
    return replace(other, refusals=tuple(refusals), shardings=tuple(shardings))


def _difference(own: ModelDescription, other: ModelDescription) -> str:
    """Why the preferred executor cannot stand in for the other; empty if it can. It refuses by
    itself to load a stage that it cannot cut out."""
    if own.context < other.context:
        return f"it allows only {own.context:,} tokens of context"
    if own.layers != other.layers or (own.splits and own.hidden_size != other.hidden_size):
        return "its stages are incompatible with those of other engines"
    return ""
