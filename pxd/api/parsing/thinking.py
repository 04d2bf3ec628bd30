"""Parses the switches for reasoning. Every provider has its own, and clients mix them up."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from pxd.api.parsing.common_fields import CommonFields
from pxd.api.parsing.fields import Label
from pxd.bounds import Name
from pxd.serving.requests.generation import InvalidRequest
from pxd.serving.requests.inputs.reasoning_effort import thinking_options

MAX_TEMPLATE_OPTIONS = 32
_OFF = ("none", "off", "no", "false", "0", "disable", "disabled", "between_tools")

Budget = Annotated[int, Meta(ge=-1)]
"""In tokens. As in llama.cpp, -1 means unset."""


class ReasoningOptions(msgspec.Struct):
    """OpenAI's `reasoning`, with OpenRouter's additions."""

    effort: str | None = None
    summary: Label | None = None
    enabled: bool | None = None
    max_tokens: Budget | None = None


class ThinkingOptions(msgspec.Struct):
    """Anthropic's, DeepSeek's and GLM's `thinking`."""

    type: str
    budget_tokens: Budget | None = None


class ThinkingFields(CommonFields, kw_only=True):
    reasoning_effort: str | None = None
    reasoning: ReasoningOptions | None = None
    thinking: ThinkingOptions | None = None
    think: bool | str | None = None
    enable_thinking: bool | None = None
    chat_template_kwargs: (
        Annotated[dict[Name, Any], Meta(max_length=MAX_TEMPLATE_OPTIONS)] | None
    ) = None

    def template_options(self, effort: str | bool | None = None) -> dict[str, Any]:
        """Return the chat template's variables. Raises `InvalidRequest`.

        `effort` is from a dialect's own field. A field that turns reasoning off wins over the
        others, since apps send a level of their own beside what the user has added.
        """
        variables = self.chat_template_kwargs or {}
        if not isinstance(variables.get("enable_thinking"), bool | None):
            param = "chat_template_kwargs.enable_thinking"
            raise InvalidRequest(f"{param}: it must be true or false", param=param)
        reasoning = self.reasoning or ReasoningOptions()
        efforts: tuple[str | bool | None, ...] = (
            effort,
            self.reasoning_effort,
            reasoning.effort,
            self.think,
            reasoning.enabled,
            self.enable_thinking,
            not _is_off(self.thinking.type) if self.thinking else None,
        )
        switches = map(variables.get, ("enable_thinking", "thinking", "reasoning_effort"))
        is_off = any(map(_is_off, (*efforts, *switches)))
        first = next((setting for setting in efforts if setting is not None), None)
        return thinking_options(False if is_off else first) | variables

    def reasoning_budget(self, *other_budgets: int | None) -> int | None:
        """Return the smallest budget that is set, in tokens."""
        budgets = (
            *other_budgets,
            self.reasoning.max_tokens if self.reasoning else None,
            self.thinking.budget_tokens if self.thinking else None,
        )
        limits = [budget for budget in budgets if budget is not None and budget >= 0]
        return min(limits, default=None)


def _is_off(effort: object) -> bool:
    return isinstance(effort, str | int) and str(effort).lower() in _OFF
