"""Marks for single cases of a parametrized test."""

from collections.abc import Iterable
from typing import Any

import pytest


def extended_except(cases: Iterable[Any], *usual: Any) -> list[Any]:
    """Return `cases` for `parametrize`, all but the `usual` ones marked as `extended`.

    A case of several arguments is a tuple, and is also named by its first.
    """
    params = []
    for case in cases:
        arguments = case if isinstance(case, tuple) else (case,)
        is_usual = case in usual or arguments[0] in usual
        params.append(pytest.param(*arguments, marks=() if is_usual else pytest.mark.extended))
    return params
