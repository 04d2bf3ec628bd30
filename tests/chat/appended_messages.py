"""Appends each kind of message to tool loops, and finds those that change the earlier prompt."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from pxd.chat.conversation import Message, Tool, ToolCall

TOOL = Tool("read", "Read.", {"properties": {"path": {"type": "string", "description": "A file."}}})


def _step(
    number: int,
    text: str = "",
    reasoning: str = "",
    arguments: str = '{"path": "a.py"}',
    num_calls: int = 1,
) -> list[Message]:
    """Return a message with calls, and their results."""
    calls = tuple(ToolCall(f"call000{number}{i}", TOOL.name, arguments) for i in range(num_calls))
    results = [Message("tool", f"Text of {call.id}.", tool_call_id=call.id) for call in calls]
    return [Message("assistant", text, reasoning, calls), *results]


def _within_step(kind: str, message: Message) -> dict[str, list[Message]]:
    """Return steps that have `message` at each place between a call and its result, by name."""
    call, result = _step(3)
    other_call, other_result = _step(4)
    calls, first, second = _step(3, num_calls=2)
    return {
        f"{kind} before result": [call, message, result],
        f"{kind} twice before result": [call, message, message, result],
        f"{kind} before results": [calls, message, first, second],
        f"{kind} between results": [calls, first, message, second],
        f"{kind} between calls": [call, message, other_call, result, other_result],
    }


SYSTEM = Message("system", "Be brief.")
DEVELOPER = Message("developer", "Use tabs.")
NOTE = Message("system", "Plan mode is on.")
REMINDER = Message("user", "<system-reminder>Run the tests.</system-reminder>")
TASK = Message("user", "Fix it.")
ANSWER = Message("assistant", "Done.")
QUESTION = Message("user", "Why?")

LOOPS = {
    "plain": [SYSTEM, TASK, *_step(1), *_step(2)],
    "no system prompt": [TASK, *_step(1)],
    "two system prompts": [SYSTEM, DEVELOPER, TASK, *_step(1)],
    "reasoning": [SYSTEM, TASK, *_step(1, reasoning="Hm."), *_step(2, reasoning="So.")],
    "text": [SYSTEM, TASK, *_step(1, "First."), *_step(2, "Next.")],
    "parallel": [SYSTEM, TASK, *_step(1, num_calls=2)],
}
SAME_TURN = {
    "call": _step(3, reasoning="Well."),
    "text and call": _step(3, "Last."),
    "reasoning, text and call": _step(3, "Last.", "Well."),
    "parallel calls": _step(3, num_calls=2),
    "text and parallel calls": _step(3, "Last.", num_calls=2),
    "cut-off call": _step(3, arguments='{"path": "a'),
    "call with a list": _step(3, arguments="[1]"),
    "system after result": [NOTE],
    "developer after result": [DEVELOPER],
    "reminder after result": [REMINDER],
    **_within_step("system", NOTE),
    **_within_step("developer", DEVELOPER),
    **_within_step("reminder", REMINDER),
}
NEW_TURN = {
    "question": [ANSWER, QUESTION],
    "two questions": [ANSWER, QUESTION, TASK],
    "two answers": [ANSWER, ANSWER, QUESTION],
    "empty answer": [Message("assistant", ""), QUESTION],
    "interruption": [QUESTION],
    **_within_step("question", QUESTION),
    **_within_step("answer", ANSWER),
    "call without result": [_step(3)[0], QUESTION],
    "result without call": [ANSWER, _step(3)[1]],
    "system after question": [ANSWER, QUESTION, NOTE],
    "system before question": [ANSWER, NOTE, QUESTION],
    "developer after question": [ANSWER, QUESTION, DEVELOPER],
}
ADDITIONS = SAME_TURN | NEW_TURN


class KnownChange(NamedTuple):
    """An exception: templates that change the earlier prompt by their own rules."""

    reason: str
    templates: Sequence[str]
    loops: Sequence[str] = tuple(LOOPS)
    additions: Sequence[str] = tuple(NEW_TURN)


_GPT_OSS = "openai-gpt-oss-120b"
_MISTRAL_SMALL = "Mistral-Small-3.2-24B-Instruct-2506"
_MISTRAL_NEMO = "mistralai-Mistral-Nemo-Instruct-2407"
KNOWN_CHANGES = (
    KnownChange(
        "it drops the reasoning of earlier turns",
        (
            *("GLM-4.6", "Kimi-K2-Thinking", "MiniMax-M2", "Qwen-Qwen3-0.6B", "Reka-Edge"),
            *("gemma4", "google-gemma-4-31B-it", "openbmb-MiniCPM5-1B", "upstage-Solar-Open-100B"),
        ),
        loops=["reasoning"],
    ),
    KnownChange(
        "it drops the reasoning of earlier turns, and even its empty tags",
        ["Qwen3.5-4B", "StepFun3.5-Flash", "deepseek-ai-DeepSeek-V3.2"],
    ),
    KnownChange("it keeps only the last reasoning", ["LFM2.5-VL"], ["reasoning"], [*ADDITIONS]),
    KnownChange(
        "it drops all reasoning before an answer, and takes a call's text for reasoning",
        [_GPT_OSS],
        loops=["reasoning", "text"],
    ),
    KnownChange(
        "it cannot print this text with its calls; as an answer, the text ends all reasoning",
        [_GPT_OSS],
        loops=["reasoning", "text"],
        additions=["reasoning, text and call", "text and parallel calls"],
    ),
    KnownChange(
        "it refuses a result after a user message, so all results become user messages",
        ["Apertus-8B-Instruct", "mistral3"],
        additions=[*_within_step("question", QUESTION)],
    ),
    KnownChange("it moves the tools to the last user message", [_MISTRAL_SMALL, _MISTRAL_NEMO]),
    KnownChange(
        "it drops a call's text, so results become user messages, to which it moves the tools",
        [_MISTRAL_SMALL],
        loops=["text"],
        additions=[*SAME_TURN],
    ),
    KnownChange(
        "it prints the system prompt only in a final user message",
        [_MISTRAL_NEMO],
        additions=[*SAME_TURN],
    ),
)


def find_changes(write: Callable[[list[Message]], str]) -> Iterator[tuple[str, str]]:
    """Yield the names of each loop and addition for which the loop's prompt does not stay."""
    for loop_name, loop in LOOPS.items():
        # What follows the last result only begins the response.
        before, last_result, _ = write(loop).rpartition(loop[-1].content)
        assert last_result
        for addition_name, addition in ADDITIONS.items():
            if not write(loop + addition).startswith(before + last_result):
                yield loop_name, addition_name


def explain_change(template: str, loop: str, addition: str) -> str | None:
    """Return why a template changes the earlier prompt; None if it should not."""
    for known in KNOWN_CHANGES:
        if template in known.templates and loop in known.loops and addition in known.additions:
            return known.reason
    return None
