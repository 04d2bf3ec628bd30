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
    """Builds a grammar. Methods return an expression, and add its rules to `lines`."""

    def __init__(self, control_token_ids: Mapping[str, int]) -> None:
        """`control_token_ids` maps the text of each control token to its id."""
        self.lines = ['%llguidance {"no_forcing": true}', "TEXT: /(?s:.*)/"]
        self._control_token_ids = control_token_ids
        self._names_by_definition: dict[str, str] = {}
        self._rules_by_literal: dict[str, str] = {}
        self._num_names = 0

    def new_name(self) -> str:
        self._num_names += 1
        return f"r{self._num_names}"

    def name_for(self, key: str) -> tuple[str, bool]:
        """Return the name for a rule that refers to itself, and whether it is yet to be written."""
        is_new = key not in self._names_by_definition
        if is_new:
            self._names_by_definition[key] = self.new_name()
        return self._names_by_definition[key], is_new

    def rule(self, expression: str, attributes: str = "") -> str:
        """Name an expression. Equal expressions share one rule."""
        definition = f"{attributes}: {expression}"
        if definition not in self._names_by_definition:
            self._names_by_definition[definition] = self.new_name()
            self.lines.append(self._names_by_definition[definition] + definition)
        return self._names_by_definition[definition]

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
        if text and text not in self._rules_by_literal:
            symbols = []
            for piece in self._split_at_control_tokens(text):
                if piece in self._control_token_ids:
                    symbols.append(f"<[{self._control_token_ids[piece]}]>")
                else:
                    symbols += map(quote_literal, piece)
            self._rules_by_literal[text] = self.rule(" ".join(symbols))
        return self._rules_by_literal.get(text, "")

    def up_to(self, marker: str, text: str = "TEXT") -> str:
        """Match everything up to and including the first occurrence of `marker`.

        `text` is a Lark terminal expression for what may precede the marker: `TEXT` for anything,
        `""` for nothing, or a /regular expression/.
        """
        # Split the marker at its first control token. No lexeme runs past such a token.
        plain_prefix = self.plain_prefix(marker)
        rest = self.literal(marker.removeprefix(plain_prefix))
        if not plain_prefix:
            return f"{self.terminal(text)} {rest}"
        if rest:
            return f"{self.terminal(f'({text}) {quote_literal(plain_prefix)}')} {rest}"
        # The marker is all plain text, so only `lazy` makes the match stop there.
        return self.rule(f"{self.terminal(text)} {quote_literal(plain_prefix)}", "[lazy]")

    def plain_prefix(self, text: str) -> str:
        """Return `text` up to its first control token."""
        return self._split_at_control_tokens(text)[0]

    def other_char(self, excluded: Iterable[str]) -> str:
        """Match one character that is not in `excluded`."""
        escaped = "".join(f"\\x{{{ord(char):x}}}" for char in sorted(excluded))
        return self.terminal(f"/[^{escaped}]/" if escaped else "/(?s:.)/")

    def terminal(self, expression: str) -> str:
        """Make one lexeme of an expression."""
        if expression not in self._names_by_definition:
            self._names_by_definition[expression] = self.new_name().upper()
            self.lines.append(f"{self._names_by_definition[expression]}: {expression}")
        return self._names_by_definition[expression]

    def _split_at_control_tokens(self, text: str) -> list[str]:
        """Split a text into plain texts, which may be empty, and control tokens between them."""
        names = sorted((name for name in self._control_token_ids if name and name in text), key=len)
        if not names:
            return [text]
        return re.split(f"({'|'.join(map(re.escape, reversed(names)))})", text)


def quote_literal(text: str) -> str:
    """Return a Lark string literal, which is one lexeme."""
    return json.dumps(text, ensure_ascii=False)


def escape_regex(text: str) -> str:
    """Escape `text` for use in a Lark regular expression."""
    return regex_to_lark(re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", text))
