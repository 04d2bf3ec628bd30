"""Turns a reasoning effort into variables of the chat template, or else into a budget.

An effort is a level such as "low", a boolean for on or off, or None if unspecified.

Some templates read the switch `enable_thinking`, some `thinking`, and some a level in
`reasoning_effort`. They ignore variables that they do not know, so pxd sets all that apply.
`options` are a request's variables. A client can also set single ones, in `chat_template_kwargs`.
"""

from typing import Any

from pxd.cluster.model_settings import Reasoning

LOW_EFFORT_TOKENS = 1024
"""The smallest budget of Anthropic's API."""


def thinking_options(effort: str | bool | None) -> dict[str, Any]:
    """Return the chat template variables for an effort.

    "low" gives {"enable_thinking": True, "thinking": True, "reasoning_effort": "low"}. True, False
    and "none" give only the two switches.
    """
    if effort is None:
        return {}
    is_enabled = effort not in (False, "none")
    switches = {"enable_thinking": is_enabled, "thinking": is_enabled}
    if is_enabled and isinstance(effort, str):
        return switches | {"reasoning_effort": effort}
    return switches


def asks_for_reasoning(options: dict[str, Any]) -> bool:
    return any(map(options.get, ("enable_thinking", "thinking", "reasoning_effort")))


def apply_reasoning_setting(options: dict[str, Any], setting: Reasoning | None) -> dict[str, Any]:
    """Fill in what a request leaves open from the model's `setting`: "on", "off" or a level.

    The request always wins. If it only turns reasoning on, it still gets the setting's level. If
    it sets only one of the two switches, the other one follows.
    """
    switches = [options[name] for name in ("enable_thinking", "thinking") if name in options]
    if len(switches) == 1 and isinstance(switches[0], bool):
        options = thinking_options(switches[0]) | options
    request_turns_off = any(not switch for switch in switches)
    request_turns_on = any(switches)
    request_has_level = "reasoning_effort" in options
    if setting is None or request_has_level or request_turns_off:
        return options
    if setting == "off":
        if request_turns_on:
            return options
        defaults = thinking_options(False)
    elif setting == "on":
        defaults = thinking_options(True)
    else:
        defaults = thinking_options(setting)
    return defaults | options


def get_default_reasoning_budget(
    options: dict[str, Any], setting: int | None, *, supports_reasoning_effort: bool
) -> int | None:
    """Return the token budget of a request that sets none. None means no limit.

    `setting` is the model's own budget. If the chat template cannot pass a level on to the model,
    a smaller budget stands in for a low effort. A budget of 0 stops a model that has no switch.
    """
    if options.get("enable_thinking") is False:
        return 0
    if supports_reasoning_effort:
        return setting
    if options.get("reasoning_effort") in ("minimal", "low"):
        return LOW_EFFORT_TOKENS if setting is None else min(setting, LOW_EFFORT_TOKENS)
    return setting
