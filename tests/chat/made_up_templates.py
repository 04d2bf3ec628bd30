# ruff: noqa: RUF001 - DeepSeek writes markers with such characters
"""Minimal chat templates that print calls in the syntax of real models, and of invented ones."""

from functools import cache

from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.chat.tools.tool_formats import ToolCallFormat
from tests.checks.templates import byte_tokenizer

_MACROS = """
{%- macro plain(v) %}{{ v if v is string else v | tojson }}{% endmacro %}
{%- macro quoted(v) %}{% if v is string %}<|"|>{{ v }}<|"|>
{%- elif v is mapping %}{{ '{' }}{% for k in v %}{{ k }}:{{ quoted(v[k]) }}
{{- ',' if not loop.last }}{% endfor %}}
{%- elif v is iterable %}[{% for i in v %}{{ quoted(i) }}{{ ',' if not loop.last }}{% endfor %}]
{%- else %}{{ v | tojson }}{% endif %}{% endmacro %}
{%- macro nested(v) %}
{%- if v is mapping %}{% for k in v %}§<{{ k }}>{{ nested(v[k]) }}§</{{ k }}>{% endfor %}
{%- elif v is iterable and v is not string %}{% for i in v %}§<li>{{ nested(i) }}§</li>{% endfor %}
{%- else %}{{ plain(v) }}{% endif %}{% endmacro %}"""


def template(
    call: str,
    section: str = "$CALLS",
    separator: str = "",
    *,
    argument: str = "",
    reasoning: str = "<think>$REASONING</think>",
    text: str = "$TEXT",
) -> str:
    """Build a template from its parts, in which words with a dollar sign are placeholders."""
    source = (
        _MACROS + "{{ tools | tojson if tools }}{% for m in messages %}<|turn|>{{ m.role }}:"
        "{% if m.reasoning_content %}" + reasoning + "{% endif %}"
        "{% if m.content %}" + text + "{% endif %}"
        "{% if m.tool_calls %}" + section + "{% endif %}<|eos|>{% endfor %}"
        "{% if add_generation_prompt %}<|turn|>assistant:{% endif %}"
    )
    expansions = {
        "$CALLS": "{% for c in m.tool_calls %}{% set a = c.function.arguments %}"
        + call
        + "{% if not loop.last %}{{ '' }}"
        + separator
        + "{% endif %}{% endfor %}",
        "$ARGUMENTS": "{% for k, v in a.items() %}" + argument + "{% endfor %}",
        "$OBJECT": '{"name": "$NAME", "arguments": $JSON}',
        "$NAME": "{{ c.function.name }}",
        "$JSON": "{{ a | tojson }}",
        "$KEY": "{{ k }}",
        "$VALUE": "{{ plain(v) }}",
        "$REASONING": "{{ m.reasoning_content }}",
        "$TEXT": "{{ m.content }}",
    }
    for placeholder, expansion in expansions.items():
        source = source.replace(placeholder, expansion)
    return source.replace("%}\n<", "%}\n\n<")  # Jinja drops the first line break after a block.


def _dsml(section: str, space: str = "") -> str:
    prefix = f"｜DSML｜{space}"
    return template(
        f'<{prefix}invoke name="$NAME">\n$ARGUMENTS</{prefix}invoke>\n',
        f"<{prefix}{section}>\n$CALLS</{prefix}{section}>",
        argument=f'<{prefix}parameter name="$KEY" string="{{{{ (v is string) | tojson }}}}">'
        f"$VALUE</{prefix}parameter>\n",
    )


_KEYWORD = "$KEY={{ v | tojson }}{{ ', ' if not loop.last }}"
_DEEPSEEK = "<｜tool▁calls▁begin｜>$CALLS<｜tool▁calls▁end｜>"
_MISTRAL = "[THINK]$REASONING[/THINK]"

TEMPLATES = {
    "qwen3-hermes": template("<tool_call>\n$OBJECT\n</tool_call>", separator="\n"),
    "qwen3-xml": template(
        "<tool_call>\n<function=$NAME>\n$ARGUMENTS</function>\n</tool_call>",
        separator="\n",
        argument="<parameter=$KEY>\n$VALUE\n</parameter>\n",
    ),
    "glm": template(
        "<tool_call>$NAME$ARGUMENTS</tool_call>",
        argument="<arg_key>$KEY</arg_key><arg_value>$VALUE</arg_value>",
    ),
    "gemma4": template(
        "<|tool_call>call:$NAME{{ quoted(a) }}<tool_call|>",
        reasoning="<|channel>thought\n$REASONING<channel|>",
    ),
    "gpt-oss": template(
        " to=functions.$NAME<|channel|>commentary <|constrain|>json<|message|>$JSON",
        "{{ '<|end|><|start|>assistant' if m.content }}$CALLS",
        "<|end|><|start|>assistant",
        reasoning="<|channel|>analysis<|message|>$REASONING<|end|><|start|>assistant",
        text="<|channel|>final<|message|>$TEXT",
    ),
    "deepseek": template(
        "<｜tool▁call▁begin｜>function<｜tool▁sep｜>$NAME\n```json\n$JSON\n```<｜tool▁call▁end｜>",
        _DEEPSEEK,
    ),
    "deepseek-v3.1": template(
        "<｜tool▁call▁begin｜>$NAME<｜tool▁sep｜>$JSON<｜tool▁call▁end｜>", _DEEPSEEK
    ),
    "deepseek-v3.2": _dsml("function_calls"),
    "deepseek-v4": _dsml("tool_calls"),
    "deepseek-v4.1": _dsml("calls", " "),
    "kimi": template(
        "<|tool_call_begin|>{{ c.id }}<|tool_call_argument_begin|>$JSON<|tool_call_end|>",
        "<|tool_calls_section_begin|>$CALLS<|tool_calls_section_end|>",
    ),
    "kimi-k3": template(
        '<|open|>call tool="$NAME" index="{{ loop.index }}"<|sep|>$ARGUMENTS<|close|>call<|sep|>',
        "{{ '<|open|>response<|sep|><|close|>response<|sep|>' if not m.content }}"
        "<|open|>tools<|sep|>$CALLS<|close|>tools<|sep|><|close|>message<|sep|>",
        argument='<|open|>argument key="$KEY" type="{{ "string" if v is string else "json" }}"'
        "<|sep|>$VALUE<|close|>argument<|sep|>",
        reasoning="<|open|>think<|sep|>$REASONING<|close|>think<|sep|>",
        text="<|open|>response<|sep|>$TEXT<|close|>response<|sep|>"
        "{{ '<|close|>message<|sep|>' if not m.tool_calls }}",
    ),
    "mistral": template("[TOOL_CALLS]$NAME[ARGS]$JSON", reasoning=_MISTRAL),
    "mistral-7b": template("$OBJECT", "[TOOL_CALLS][$CALLS]", ", "),
    "magistral-small-2506": template("[TOOL_CALLS]$NAME[CALL_ID]{{ c.id }}[ARGS]$JSON"),
    "llama": template(
        '{"name": "$NAME", "parameters": $JSON}', text="{{ m.content if not m.tool_calls }}"
    ),
    "llama-4": template(
        "$NAME($ARGUMENTS)",
        "[$CALLS]",
        ", ",
        argument=_KEYWORD,
        text="{{ m.content if not m.tool_calls }}",
    ),
    "olmo": template(
        "$NAME($ARGUMENTS)", "<function_calls>$CALLS</function_calls>", "\n", argument=_KEYWORD
    ),
    "cohere": template(
        '{"tool_call_id": "{{ loop.index0 }}", "tool_name": "$NAME", "parameters": $JSON}',
        "<|START_ACTION|>[$CALLS]<|END_ACTION|>",
        ", ",
        text="<|START_RESPONSE|>$TEXT<|END_RESPONSE|>",
    ),
    "lfm": "Call tools with <|tool_call_start|>." + template("", ""),
    "granite": "Call tools with <|tool_call|>." + template("", ""),
    "minimax": template(
        '<invoke name="$NAME">$ARGUMENTS</invoke>',
        "<minimax:tool_call>$CALLS</minimax:tool_call>",
        argument='<parameter name="$KEY">$VALUE</parameter>',
    ),
    "minicpm": template(
        '<function name="$NAME">$ARGUMENTS</function>',
        argument='<param name="$KEY">{% if "<" in plain(v) %}<![CDATA[$VALUE]]>'
        "{% else %}$VALUE{% endif %}</param>",
    ),
    "invented-nested": template('§<run tool="$NAME">{{ nested(a) }}§</run>'),
    "invented-flat": template(
        "<run><tool>$NAME</tool>$ARGUMENTS</run>", argument="<$KEY>$VALUE</$KEY>"
    ),
    "invented-brackets": template(
        "⟦do $NAME⟧$ARGUMENTS⟦done⟧",
        argument="⟦set $KEY⟧$VALUE⟦end⟧",
        reasoning="⟦hm⟧$REASONING⟦/hm⟧",
    ),
    "invented-keys": template('@@call {"with": $JSON, "use": "$NAME"} @@end', separator="\n"),
    "invented-lines": template("Action: $NAME\nAction Input: $JSON\n"),
    "invented-envelope": template('<|act|>{"type": "function", "function": $OBJECT}<|/act|>'),
}
UNREADABLE = template(
    "<run>$NAME $ARGUMENTS</run>", argument="--$KEY={{ v | string | urlencode }} "
)


@cache
def chat_tokenizer(source: str) -> ChatTokenizer:
    tokenizer = byte_tokenizer(source)
    return ChatTokenizer(tokenizer, (tokenizer.convert_tokens_to_ids("<|eos|>"),))


def format_of(family: str) -> ToolCallFormat:
    return chat_tokenizer(TEMPLATES[family]).vocabulary.tool_format
