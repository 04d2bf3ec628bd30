"""Fits the variables of a request to a chat template.

Clients send `reasoning_effort`, but templates have other names for it, and know only some of the
levels in `EFFORTS`. Both are learned from the template's source text.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any

EFFORTS = ("minimal", "low", "medium", "high", "xhigh", "max")
_COMMON_EFFORTS = ("low", "medium", "high")
_EFFORT_VARIABLES = ("reasoning_effort", "reasoning_strength", "thinking_effort")

_KEEP_REASONING = {
    "preserve_thinking": True,
    "clear_thinking": False,
    "truncate_history_thinking": False,
    "drop_thinking": False,
}
"""llama-server's defaults. Without them, each new question changes the earlier prompt."""


class TemplateOptions:
    """The defaults of one template, and the reasoning efforts that it has."""

    def __init__(self, source: str, accepts: Callable[[dict[str, Any]], bool]) -> None:
        """`accepts` says whether the template works with some variables."""
        self._defaults = {name: value for name, value in _KEEP_REASONING.items() if name in source}
        self._variables = [name for name in _EFFORT_VARIABLES if name in source]
        # Some templates print any word, so a rare level counts only if the template names it.
        named = {*_COMMON_EFFORTS, *re.findall(r"""["'](\w+)["']""", source)}
        self._efforts = [
            effort
            for effort in EFFORTS
            if self._variables and effort in named and accepts(self._effort_options(effort))
        ]

    def resolve(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Add the defaults, and replace an effort with the nearest that the template has."""
        resolved = {**self._defaults, **options}
        if not self._efforts or options.get("reasoning_effort") not in EFFORTS:
            return resolved
        rank = EFFORTS.index(resolved.pop("reasoning_effort"))
        # Of two that are equally near, the higher one wins.
        nearest = min(reversed(self._efforts), key=lambda level: abs(EFFORTS.index(level) - rank))
        return self._effort_options(nearest) | resolved  # A variable that the client set wins.

    def _effort_options(self, effort: str) -> dict[str, Any]:
        """Return options that set all of the template's effort variables to `effort`."""
        return dict.fromkeys(self._variables, effort)
