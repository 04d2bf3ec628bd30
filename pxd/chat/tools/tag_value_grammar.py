"""Builds the grammar for a text between tags, which may contain its own closing tag.

Such a value has no escapes, so only what follows a closing tag tells whether the value has ended.
llguidance's lexer cannot look ahead. So a value is matched in parts, each up to a closing tag, and
the characters after that tag decide one by one whether the call goes on or another part follows.
"""

from collections.abc import Sequence

from pxd.chat.lark_rules import LarkRules, escape_regex, quote_literal
from pxd.chat.tools.tool_formats import PLACEHOLDER, ToolCallFormat, first_marker


def list_value_followers(rules: LarkRules, tool_format: ToolCallFormat, end: str) -> list[str]:
    """Return how the next argument and the end of the call begin, after the closing tag `end`.

    The list is empty for formats in which the first `end` always ends a value.
    """
    tags = tool_format.tags
    is_plain_tag = end == tags.end == rules.plain_prefix(end) and end.endswith(">")
    call_end = tool_format.call_end or tool_format.section_end
    if not is_plain_tag or tags.item_key or not call_end.strip():
        return []
    opener = PLACEHOLDER.split(tags.begin)[0]
    call_end = call_end.removesuffix(call_end.lstrip()) + first_marker(call_end.lstrip())
    # The grammar allows a further line break before the end of a call.
    followers = (tags.separator + opener, call_end, f"\n{call_end}")
    return [rules.plain_prefix(follower) for follower in followers]


def match_tag_value(rules: LarkRules, end: str, followers: Sequence[str]) -> str:
    """Match a value and its closing tag. `end` is that tag, with the template's space before it."""
    return _TagValueGrammar(rules, end, followers).name


class _TagValueGrammar:
    def __init__(self, rules: LarkRules, end: str, followers: Sequence[str]) -> None:
        self._rules = rules
        self._followers = followers
        self.name, is_new = rules.name_for(f"value {end!r}")
        if not is_new:
            return
        closer = end.lstrip()
        gap = end.removesuffix(closer)
        options = [f"{rules.up_to(end)} {self._match_after_usual_closer()}"]
        if gap:
            # The template writes a line break before the tag. Without that, the tag is part of the
            # value, unless the model has only left out the break and the call goes on.
            text = f"TEXT & ~/(?s:.*){escape_regex(gap)}/"
            options.append(f"{rules.up_to(closer, text)} ({self._match_divergence('')})?")
        rules.lines.append(f"{self.name}: {' | '.join(options)}")

    def _match_after_usual_closer(self) -> str:
        """Match nothing, or more of the value if that cannot be a slip in the call's markup.

        A model that ends a call too early, or spaces its tags oddly, must still be corrected.
        """
        markup_starts = {follower.lstrip()[:1] for follower in self._followers} - {""}
        text_start = self._rules.other_char({"<", " ", "\t", "\r", "\n", *markup_starts})
        return f'((" " | "\\n")? {text_start} {self.name})?'

    def _match_divergence(self, prefix: str) -> str:
        """Match more of the value, after `prefix`, if it does not begin with a follower."""
        longer = [follower for follower in self._followers if follower.startswith(prefix)]
        next_chars = {follower[len(prefix) : len(prefix) + 1] for follower in longer} - {""}
        options = [f"{self._rules.other_char(next_chars)} {self.name}"]
        for char in sorted(next_chars):
            if prefix + char not in self._followers:
                options.append(f"{quote_literal(char)} {self._match_divergence(prefix + char)}")
        return self._rules.choice(options)
