"""Writes the grammar of one tool call in a model's own format.

llguidance enforces schemas only on JSON. For the other notations, these rules enforce keys, types,
enums, lengths, patterns and the bounds of numbers. Calls of strict tools are validated as well.

The *notation* is how a model writes the body of a call:
- object: `{"name": "f", "arguments": {"key": "value"}}`
- json: `{"key": "value"}`
- quoted: `{key:<q>value<q>}`, with a special quote token
- python: `f(key="value")`
- tags: `<parameter=key>value</parameter>`

A *marker* is fixed text of the format, and may have placeholders such as `{key}`. An *expression*
is a piece of grammar in llguidance's Lark dialect, where `""` matches the empty text.
"""

import json
import re
from collections.abc import Callable, Iterator
from typing import Any

from llguidance import LLMatcher, regex_to_lark

from pxd.chat.lark_rules import LarkRules, escape_regex, quote_literal
from pxd.chat.tools.argument_types import Schema, flatten_alternatives
from pxd.chat.tools.tag_value_grammar import list_value_followers, match_tag_value
from pxd.chat.tools.tool_formats import JSON_TYPES, PLACEHOLDER, ToolCallFormat, get_json_type

_MAX_TRACKED_KEYS = 64
"""The parameter of an llguidance rule has this many bits."""
_ANY_KEY = "/[A-Za-z0-9_$][A-Za-z0-9_.-]{0,63}/"
_VARIABLES = {"{id}": "/[A-Za-z0-9_-]{1,40}/", "{number}": "/[0-9]{1,4}/"}
_SINGLE_QUOTED = r"""/'([^'\\]|\\[\\'"nrt])*'/"""
_DATE = r"\d{4}-(0[1-9]|1[0-2])-(0[1-9]|[12]\d|3[01])"
_TIME = r"([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d+)?(Z|[+-]\d\d:\d\d)"
_FORMATS = {
    "date": f"^{_DATE}$",
    "time": f"^{_TIME}$",
    "date-time": f"^{_DATE}T{_TIME}$",
    "email": r"^[\w.+-]+@[\w-]+(\.[\w-]+)+$",
    "uri": r"^[A-Za-z][A-Za-z0-9+.-]*:[!#-;=?-~]+$",
    "uuid": "^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$",
}
_STRING_KEYWORDS = frozenset({"format", "maxLength", "minLength", "pattern"})


def marker_rule(rules: LarkRules, marker: str, **expressions: str) -> str:
    """Return the expression for a marker, with `expressions` for its placeholders."""
    values = _VARIABLES | {f"{{{name}}}": value for name, value in expressions.items()}
    return " ".join(values.get(part) or rules.literal(part) for part in PLACEHOLDER.split(marker))


class CallGrammar:
    """Builds the rules for the calls of one tool. Its methods return Lark expressions."""

    def __init__(
        self,
        rules: LarkRules,
        tool_format: ToolCallFormat,
        schema: Schema,
        json_rule: Callable[[Schema], str],
    ) -> None:
        """`json_rule` returns the expression for JSON that matches a schema."""
        self._rules = rules
        self._tool_format = tool_format
        self._root = schema
        self._json_rule = json_rule
        self._rule_names: dict[str, str] = {}

    def match_body(self, name: str) -> str:
        """Return the expression for a call's body, given the expression for the tool's `name`."""
        tool_format = self._tool_format
        if tool_format.notation == "json":
            return self._json_rule(self._root)
        if tool_format.notation == "object":
            arguments = self._json_rule(self._root)
            return marker_rule(self._rules, tool_format.envelope, name=name, arguments=arguments)
        if tool_format.notation == "quoted":
            return self._match_value(self._root)
        objects = list(self._split_by_type(self._root))
        if tool_format.notation == "python":
            lists = (
                self._match_members(part, self._match_keyword_argument, '"," " "?')
                for part in objects
            )
            return f'{name} "(" {self._rules.choice(lists)} ")"'
        # Some templates print an empty line in a call without arguments.
        return self._rules.choice(map(self._match_child_tags, objects)) + ' "\\n"?'

    def _split_by_type(self, schema: Any) -> Iterator[Schema]:
        """Split a schema into alternatives with one `type` each, and perhaps a `const`."""
        for part in flatten_alternatives(schema, self._root):
            types = part.get("type") or list(JSON_TYPES)
            values = [part["const"]] if "const" in part else part.get("enum")
            if values is None:
                yield from (part | {"type": name} for name in JSON_TYPES if name in types)
            else:
                yield from ({"type": get_json_type(value), "const": value} for value in values)

    def _define_recursive_rule(self, key: object, write: Callable[[], str]) -> str:
        """Name a rule before it is written, because a schema may refer to itself."""
        text = json.dumps(key)
        if text not in self._rule_names:
            name = self._rules.new_name()
            self._rule_names[text] = name
            self._rules.lines.append(f"{name}: {write()}")
        return self._rule_names[text]

    def _match_members(
        self, schema: Schema, match_member: Callable[[str, Any], str], separator: str
    ) -> str:
        """Match an object's members in any order: each at most once, and all that are required.

        This uses llguidance's parametric rules, whose parameter is a bit set of the keys written so
        far. For a required key `a` (bit 0) and an optional key `b` (bit 1), the result is:

            member::_ : A rest::set_bit(0) %if bit_clear(0) | B rest::set_bit(1) %if bit_clear(1)
            rest::_   : "" %if is_ones([0:1]) | "," member::_ %if bit_count_lt(_, 2)

        Keys beyond `_MAX_TRACKED_KEYS`, and those not in the schema, have no bit and may repeat.

        Args:
            match_member: Builds one member from its key's expression and its value's schema.
        """
        # A required key without a schema of its own gets True, which allows any value.
        required = dict.fromkeys(schema.get("required", ()), True)
        # The required keys come first, so that they get the lowest bits, which `is_ones` tests.
        properties = required | schema.get("properties", {})
        # Stricter than JSON Schema: if properties are listed, others are off by default.
        additional = schema.get("additionalProperties", "properties" not in schema)
        if patterns := schema.get("patternProperties"):
            additional = {"anyOf": list(patterns.values())}
        member_rule = self._rules.new_name()
        rest = self._rules.new_name()
        options = []
        for bit, (key, value) in enumerate(properties.items()):
            if not any(self._split_by_type(value)):  # No value is allowed for this key.
                continue
            state = f"set_bit({bit}) %if bit_clear({bit})" if bit < _MAX_TRACKED_KEYS else "_"
            options.append(f"{match_member(quote_literal(key), value)} {rest}::{state}")
        if additional is not False:
            options.append(f"{match_member(_ANY_KEY, additional)} {rest}::_")
        if not options:
            return '""'
        if not properties:
            # There are no keys to track, so the members form a plain list.
            return self._match_items({}, match_member(_ANY_KEY, additional), separator)
        done = '""'
        if required:
            done += f" %if is_ones([0:{min(len(required), _MAX_TRACKED_KEYS)}])"
        self._rules.lines.append(f"{member_rule}::_ : {' | '.join(options)}")
        more = f"{separator} {member_rule}::_"
        if additional is False and len(properties) <= _MAX_TRACKED_KEYS:
            # A separator after the last key would be a dead end.
            more += f" %if bit_count_lt(_, {len(options)})"
        self._rules.lines.append(f"{rest}::_ : {done} | {more}")
        return self._rules.rule(f"{member_rule}::0x0" if required else f'"" | {member_rule}::0x0')

    def _match_items(self, schema: Schema, item: str, separator: str) -> str:
        """Match as many separated items as the array's `schema` allows."""
        min_items = schema.get("minItems", 0)
        max_items = schema.get("maxItems")
        if max_items == 0:
            return '""'
        # The first item has no separator, so 2 to 5 items are: item (separator item){1,4}
        min_repeats = max(min_items - 1, 0)
        max_repeats = "" if max_items is None else max_items - 1
        bounds = f"{min_repeats},{max_repeats}"
        items = item if max_items == 1 else f"{item} ({separator} {item}){{{bounds}}}"
        return self._rules.rule(items if min_items else f"({items})?")

    def _match_json(self, schema: Schema) -> str:
        """Match a JSON value. Python's constants are allowed too, as many templates print them."""
        constants: Any = {"boolean": [True, False], "null": [None]}.get(schema["type"], [])
        if "const" in schema:
            constants = [schema["const"]]
        if constants:
            texts = [self._tool_format.write_value(value) for value in constants]
            if self._tool_format.notation != "quoted":
                texts += map(repr, constants)
            return self._rules.choice(map(self._rules.literal, texts))
        if '"$ref"' in json.dumps(schema):
            # This part becomes a schema of its own, so its references need a copy of the root.
            text = json.dumps(schema | {"$defs": {"root": self._root}})
            schema = json.loads(text.replace('"$ref": "#', '"$ref": "#/$defs/root'))
        return self._json_rule(schema)

    def _match_raw_string(self, schema: Schema, end: str) -> str:
        """Match a string without escapes, and the marker that ends it."""
        if "const" in schema:
            return self._rules.literal(schema["const"] + end)
        terms = []  # regular expressions that the string must all match
        if schema.keys() & {"minLength", "maxLength"}:
            terms.append(f"/(?s:.){{{schema.get('minLength', 0)},{schema.get('maxLength', '')}}}/")
        for pattern in (schema.get("pattern"), _FORMATS.get(schema.get("format", ""))):
            if pattern and (terminal := _pattern_to_terminal(pattern)):
                terms.append(terminal)
        closer = end.strip() or end
        followers = list_value_followers(self._rules, self._tool_format, end)
        if not terms and followers:
            return match_tag_value(self._rules, end, followers)
        if not terms:
            return self._rules.up_to(end.lstrip() or end)
        # And it must not contain what would end it.
        ends = [end, *(closer + follower for follower in followers)] if followers else [closer]
        terms.append(f"~/(?s:.*)({'|'.join(map(escape_regex, ends))})(?s:.*)/")
        return self._rules.up_to(end, " & ".join(terms))

    def _match_child_tags(self, schema: Schema) -> str:
        """Match the elements of an object or an array, in the `tags` notation."""
        tags = self._tool_format.tags
        separator = self._rules.literal(tags.separator)

        def write() -> str:
            if schema["type"] != "array":
                return self._match_members(schema, self._match_tag, separator)
            item = self._match_tag(quote_literal(tags.item_key), _item_schema(schema))
            return self._match_items(schema, item, separator)

        return self._define_recursive_rule(schema, write)

    def _match_tag(self, key: str, schema: Any) -> str:
        """Match one value with its opening and closing tags."""
        tags = self._tool_format.tags
        # `key` is an expression: `_ANY_KEY`, or a quoted name that can go into the closing tag.
        end = tags.end if key == _ANY_KEY else tags.end.replace("{key}", json.loads(key))
        # The value ends at the tag's fixed beginning, before any placeholder.
        literal_end = PLACEHOLDER.split(end)[0]
        options = []
        for part in self._split_by_type(schema):
            if part["type"] == "string":
                value = self._match_raw_string(part, literal_end)
            elif tags.item_key and part["type"] in ("array", "object") and "const" not in part:
                value = f"{self._match_child_tags(part)} {self._rules.literal(literal_end)}"
            else:
                value = f"{self._match_json(part)} {self._rules.literal(literal_end)}"
            begin = marker_rule(self._rules, tags.begin_for(part["type"]), key=key)
            rest = marker_rule(self._rules, end.removeprefix(literal_end), key=key)
            options.append(f"{begin} {value} {rest}")
        return self._rules.choice(options)

    def _match_keyword_argument(self, key: str, schema: Any) -> str:
        return f'{key} "=" {self._match_value(schema)}'

    def _match_dict_entry(self, key: str, schema: Any) -> str:
        if self._tool_format.notation == "python":
            key = self._rules.choice(
                f"{quote_literal(mark)} {key} {quote_literal(mark)}" for mark in "'\""
            )
        return f'{key} ":" " "? {self._match_value(schema)}'

    def _match_value(self, schema: Any) -> str:
        """Match a value in the `python` or `quoted` notation."""
        # This must stay lazy: the rule needs its name before a recursive schema is expanded.
        options = map(self._match_typed_value, self._split_by_type(schema))
        return self._define_recursive_rule(schema, lambda: self._rules.choice(options))

    def _match_typed_value(self, schema: Schema) -> str:
        comma = '"," " "?'
        if "const" in schema:
            return self._match_json(schema)
        if schema["type"] == "object":
            return f'"{{" {self._match_members(schema, self._match_dict_entry, comma)} "}}"'
        if schema["type"] == "array":
            item = self._match_value(_item_schema(schema))
            return f'"[" {self._match_items(schema, item, comma)} "]"'
        if schema["type"] == "string" and (quote := self._tool_format.quote):
            return f"{self._rules.literal(quote)} {self._match_raw_string(schema, quote)}"
        if schema["type"] == "string" and not schema.keys() & _STRING_KEYWORDS:
            return self._rules.choice([self._match_json(schema), _SINGLE_QUOTED])
        return self._match_json(schema)


def _item_schema(array: Schema) -> Any:
    """Return one schema for all items of an array. A tuple's positions are not enforced."""
    items = array.get("prefixItems") or array.get("items", True)
    return {"anyOf": items} if isinstance(items, list) else items


def _pattern_to_terminal(pattern: str) -> str | None:
    """Return a terminal for the texts in which `pattern` is found; None if it is invalid."""
    before = "" if pattern.startswith("^") else "(?s:.*)"
    inner, num_anchors = re.subn(r"(?<!\\)\$$", "", pattern.removeprefix("^"))
    after = "" if num_anchors else "(?s:.*)"
    # "dw" limits \d and \w to ASCII, as in JSON Schema.
    terminal = f"/{before}({regex_to_lark(inner, 'dw')}){after}/"
    error_message = LLMatcher.validate_grammar(f"start: {terminal}")
    return None if error_message else terminal
