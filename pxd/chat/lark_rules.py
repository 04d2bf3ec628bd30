"""Collects the rules of a grammar in llguidance's dialect of Lark.

llguidance first cuts the output into *lexemes*, and then parses those. A *terminal* (upper case)
matches one lexeme, and a *rule* (lower case) a sequence of them. A control token is not text, and
is matched by its id, as `<[id]>`.
"""

import json
import re
from collections.abc import Iterable, Mapping

from llguidance import regex_to_lark


class LarkRules:
    """A grammar in the making. Methods return an expression, and add its rules to `lines`."""

    def __init__(self, control: Mapping[str, int]) -> None:
        """`control` maps the text of each control token to its id. No lexeme matches those."""
        self.lines = ['%llguidance {"no_forcing": true}', "TEXT: /(?s:.*)/"]
        self._control = control
        self._names: dict[str, str] = {}  # of rules and terminals, by their definition
        self._literals: dict[str, str] = {}  # rule names, by the text that they match
        self._num_names = 0

    def new_name(self) -> str:
        self._num_names += 1
        return f"r{self._num_names}"

    def rule(self, expression: str, attributes: str = "") -> str:
        """Name an expression. Equal expressions share one rule."""
        definition = f"{attributes}: {expression}"
        if definition not in self._names:
            self._names[definition] = self.new_name()
            self.lines.append(self._names[definition] + definition)
        return self._names[definition]

    def choice(self, expressions: Iterable[str]) -> str:
        """Match any of `expressions`. An empty one matches the empty text."""
        return self.rule(" | ".join(dict.fromkeys(part.strip() or '""' for part in expressions)))

    def space(self) -> str:
        """Match up to eight spaces or line breaks."""
        return self.rule('(" " | "\\n"){0,8}')

    def literal(self, text: str) -> str:
        """Match exactly this text, which may contain control tokens.

        The lexer is greedy and never backtracks. So each character is a lexeme, or markers that
        begin alike would hide each other.
        """
        if text and text not in self._literals:
            symbols = []
            for piece in self._split(text):
                if piece in self._control:
                    symbols.append(f"<[{self._control[piece]}]>")
                else:
                    symbols += map(quoted, piece)
            self._literals[text] = self.rule(" ".join(symbols))
        return self._literals.get(text, "")

    def up_to(self, marker: str, text: str = "TEXT") -> str:
        """Match the terminal `text`, and then the first occurrence of `marker`."""
        # Split the marker at its first control token. No lexeme runs past such a token.
        plain_prefix = self._split(marker)[0]
        rest = self.literal(marker.removeprefix(plain_prefix))
        if not plain_prefix:
            return f"{self.terminal(text)} {rest}"
        if rest:
            return f"{self.terminal(f'({text}) {quoted(plain_prefix)}')} {rest}"
        # The marker is all plain text, so only `lazy` makes the match stop there.
        return self.rule(f"{self.terminal(text)} {quoted(plain_prefix)}", "[lazy]")

    def terminal(self, expression: str) -> str:
        """Make one lexeme of an expression."""
        if expression not in self._names:
            self._names[expression] = self.new_name().upper()
            self.lines.append(f"{self._names[expression]}: {expression}")
        return self._names[expression]

    def _split(self, text: str) -> list[str]:
        """Split a text into plain texts, which may be empty, and control tokens between them."""
        names = sorted((name for name in self._control if name and name in text), key=len)
        if not names:
            return [text]
        return re.split(f"({'|'.join(map(re.escape, reversed(names)))})", text)


def quoted(text: str) -> str:
    """Return a Lark string literal, which is one lexeme."""
    return json.dumps(text, ensure_ascii=False)


def escaped(text: str) -> str:
    """Escape `text` for use in a Lark regular expression."""
    return regex_to_lark(re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", text))
