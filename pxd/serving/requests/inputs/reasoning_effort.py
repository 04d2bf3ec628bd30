"""Turns a reasoning effort into variables of the chat template, or else into a budget.

Templates differ: some read the switch `enable_thinking`, some `thinking`, and some a level in
`reasoning_effort`. An effort is a level such as "low", a boolean for on or off, or None if
unspecified.
"""

from typing import Any

from pxd.cluster.model_settings import Reasoning

LOW_EFFORT_TOKENS = 1024
"""The smallest budget of Anthropic's API."""


def thinking_options(effort: str | bool | None) -> dict[str, Any]:
    """Return the chat template variables for an effort. Most templates know one of them."""
    if effort is None:
        return {}
    is_enabled = effort not in (False, "none")
    switches = {"enable_thinking": is_enabled, "thinking": is_enabled}
    if not is_enabled or not isinstance(effort, str):
        return switches
    return switches | {"reasoning_effort": effort}


def apply_reasoning_setting(options: dict[str, Any], setting: Reasoning | None) -> dict[str, Any]:
    """Add a model's reasoning setting to a request's template variables, which take precedence.

    A request that only turns reasoning on gets the model's effort.
    """
    switches = [options[name] for name in ("enable_thinking", "thinking") if name in options]
    request_turns_off = not all(switches)
    if setting is None or "reasoning_effort" in options or request_turns_off:
        return options
    if setting == "off":
        # Any switch left here is on, and overrides the setting.
        return options if switches else thinking_options(False) | options
    effort: str | bool = True if setting == "on" else setting
    return thinking_options(effort) | options


def get_default_reasoning_budget(
    options: dict[str, Any], setting: int | None, *, supports_reasoning_effort: bool
) -> int | None:
    """Return the token budget of a request that sets none. None means no limit.

    That is the model's `setting`, or less if `options` ask for little or no reasoning and the chat
    template does not support efforts.
    """
    if supports_reasoning_effort:
        return setting
    if options.get("enable_thinking") is False:
        return 0
    if options.get("reasoning_effort") in ("minimal", "low"):
        return LOW_EFFORT_TOKENS if setting is None else min(setting, LOW_EFFORT_TOKENS)
    return setting
