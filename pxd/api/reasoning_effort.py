"""Turns a request's reasoning effort into variables of the chat template."""

from typing import Any

_EFFORTS = {"minimal": "low", "xhigh": "high", "max": "high"}
"""Levels that few chat templates know."""


def thinking_options(effort: str | bool | None) -> dict[str, Any]:
    """Variables of chat templates for whether and how much to think; most know one of them."""
    if effort is None:
        return {}
    thinks = effort not in (False, "none")
    switches = {"enable_thinking": thinks, "thinking": thinks}
    if not thinks or not isinstance(effort, str):
        return switches
    return switches | {"reasoning_effort": _EFFORTS.get(effort, effort)}
