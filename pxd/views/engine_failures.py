"""Puts the failure of an engine into words, the same ones for every screen and every API.

A message begins with the model, the machine, the engine and what happened, and ends with the next
step:

    qwen3:8b crashed on ben (layers 19–36, llama.cpp): it was killed by SIGABRT.
      Its last output: GGML_ASSERT(n_tokens > 0) failed.
      pxd tries again later. Try now: `pxd resume ben`
      Details: `pxd logs ben`, and on that machine `pxd doctor --full`
"""

import shlex
from collections.abc import Sequence

from pxd.cluster.engine_failure import EngineFailure, FailureKind
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.pipeline_status import Members
from pxd.cluster.records import LLAMA_CPP
from pxd.machine.process.child_process import LAST_OUTPUT
from pxd.models.catalog import suggest_other_format
from pxd.units import format_layer_range
from pxd.views.formats import format_list
from pxd.views.messages import with_lines

_VERBS: dict[FailureKind, str] = {
    "crashed": "crashed",
    "killed": "lost its engine",
    "hung": "stopped responding",
    "out-of-memory": "ran out of memory",
    "not-finite": "produces NaN",
    "health-check": "failed a health check",
    "refused": "cannot run",
    "error": "failed",
    "decode-mismatch": "may give wrong answers",
}


def describe_failure(model: str, failure: EngineFailure) -> str:
    """State a failure without advice. A second line has the last output of an engine that died."""
    what, _, output = failure.detail.partition(LAST_OUTPUT)
    sentence = f"{model} {_VERBS[failure.kind]} {describe_place(failure)}"
    if what and failure.kind != "not-finite":  # That detail only numbers the requests.
        sentence += f": {what}"
    return with_lines(sentence, f"Its last output: {output}" if output else "")


def describe_place(failure: EngineFailure) -> str:
    """Return a text such as "on ben (layers 19–36, llama.cpp)"."""
    noun = "layers" if failure.end - failure.start > 1 else "layer"
    parts = [f"{noun} {format_layer_range(failure.start, failure.end)}"]
    if failure.engine in EXECUTOR_KINDS:
        parts.append(EXECUTOR_KINDS[failure.engine].title)
    return f"on {failure.machine} ({', '.join(parts)})"


def explain_failures(
    model: str,
    failures: Sequence[EngineFailure],
    members: Members,
    *,
    outcome: str = "",
    retry: str = "",
) -> str:
    """State why machines have given up on a model, and what to do about the first of them.

    Args:
        outcome: What pxd has done as a result.
        retry: How to get another try, in place of the usual advice.
    """
    first, *others = failures
    alike = {other.machine for other in others if other.kind == first.kind} - {first.machine}
    return with_lines(
        describe_failure(model, first),
        f"The same happened on {format_list(sorted(alike))}" if alike else "",
        *(describe_failure(model, other) for other in others if other.kind != first.kind),
        outcome,
        *_list_remedies(model, first, members),
        retry or _suggest_retry(first),
        suggest_details(first.machine),
    )


def explain_ignored_mismatches(model: str, mismatches: Sequence[EngineFailure]) -> str:
    """Warn of a model that serves only because its owner has turned off the check of decoding."""
    return with_lines(
        *(describe_failure(model, mismatch) for mismatch in mismatches),
        f"To stop serving it there: `pxd set {shlex.quote(model)} --unset decode-check`",
    )


def _suggest_retry(failure: EngineFailure) -> str:
    if failure.kind == "out-of-memory":
        return "pxd tries again once memory is freed"
    if failure.kind in ("not-finite", "refused", "decode-mismatch"):
        return ""
    return f"pxd tries again later. Try now: `pxd resume {shlex.quote(failure.machine)}`"


def suggest_details(machine: str) -> str:
    return f"Details: `pxd logs {shlex.quote(machine)}`, and on that machine `pxd doctor --full`"


def _list_remedies(model: str, failure: EngineFailure, members: Members) -> list[str]:
    machine = failure.machine
    match failure.kind:
        case "out-of-memory":
            return [
                f"Close other programs on {machine}",
                "Or have pxd use less there: `pxd config memory SIZE`, then `pxd restart`",
            ]
        case "not-finite":
            return ["Its weights may be damaged, or the engine may overflow on this device"]
        case "decode-mismatch":
            return [f"To serve it anyway: `pxd set {shlex.quote(model)} --decode-check off`"]
        case "refused":
            records = (member.record for member in members.values())
            is_gguf = failure.engine == LLAMA_CPP
            return [
                suggest_other_format(model, record, is_gguf=is_gguf)
                for record in records
                if record.name == machine
            ]
        case _:
            return []
