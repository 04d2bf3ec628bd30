"""Checks pxd against chat templates, without their models. `scripts/check templates` runs this.

A question is rendered with the generation prompt, and again with an assistant's message. The
difference is what the model writes. pxd must read the message back from it, whole and token by
token. Its grammars must allow it, and the next prompt must show the call in the same syntax.
With one marker damaged, a call must be read rightly or not at all.

A message that is appended to a tool loop must leave the earlier prompt as it was. The exceptions
are printed with their reasons, from `tests/chat/appended_messages.py`.
"""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

from jinja2 import TemplateError
from llguidance import LLMatcher
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.grammars import PARSER_LIMITS, ToolConstraint, build_token_table, write_grammar
from pxd.chat.message_forms import to_openai_tool
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models.errors import ModelError
from pxd.patches import accept_llama_cpp_templates, cache_transformers_index, hide_torch
from pxd.serving.requests.outputs.output_text import OutputText
from scripts.packaging.llama_cpp_source import llama_cpp_source
from tests.chat.appended_messages import LOOPS, TOOL, explain_change, find_changes
from tests.chat.damaged_calls import damage_markers


def _object(**properties: dict[str, Any]) -> dict[str, Any]:
    described = {key: {"description": key, **schema} for key, schema in properties.items()}
    return {"type": "object", "properties": described, "required": list(properties)[:1]}


def _call(name: str, **arguments: Any) -> ToolCall:
    return ToolCall(f"{name[:3]}123456", name, json.dumps(arguments, ensure_ascii=False))


STRING = {"type": "string"}
EDITS = {"type": "array", "items": _object(line={"type": "integer"}, text=STRING)}
TOOLS = (
    Tool("open_file", "Open.", _object(path=STRING, limit={"type": "integer"})),
    Tool(
        "edit-file",
        "Edit.",
        _object(path=STRING, code=STRING, edits=EDITS, dry={"type": "boolean"}),
    ),
    Tool("now", "Tell the time.", _object()),
)
QUESTION = Message("user", "What is in it?")
OPEN = _call("open_file", path="a.py")
CODE = _call("edit-file", path="a.py", code="    if a < b:\n        print(\"é\", {'x': [1]})\n")
NESTED = _call("edit-file", path="12", edits=[{"line": 3, "text": "4"}, {"line": 5}], dry=False)
CASES = {
    "text": Message("assistant", "Done."),
    "reasoning": Message("assistant", "Done.", "Hm."),
    "one call": Message("assistant", "", "", (OPEN,)),
    "two calls": Message(
        "assistant", "", "", (_call("open_file", path="b", limit=5), _call("now"))
    ),
    "text and call": Message("assistant", "Done.", "", (OPEN,)),
    "reasoning and call": Message("assistant", "", "Hm.", (OPEN,)),
    "code": Message("assistant", "", "", (CODE,)),
    "nested": Message("assistant", "", "", (NESTED,)),
}
OPTIONS = {"enable_thinking": True, "thinking": True}
TOKEN = re.compile(r"""<\|"\|>|<[^<>\s='"{}]+>|\[/?[A-Z_]{4,}\]|\[e~\[""")
PIECE = re.compile(rf"\s*(?:{TOKEN.pattern}|\w+|\S)")


def byte_tokenizer(source: str) -> Any:
    """Make a tokenizer of 256 bytes and the markers of a template."""
    from transformers import PreTrainedTokenizerFast

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE({byte: token for token, byte in enumerate(alphabet)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.decoder = decoders.ByteLevel()
    markers = sorted(set(TOKEN.findall(source)))
    backend.add_special_tokens([marker for marker in markers if marker.startswith(("<|", "["))])
    backend.add_tokens([marker for marker in markers if not marker.startswith(("<|", "["))])
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token="<s>", eos_token="</s>", chat_template=source
    )


def _squeeze(text: str) -> str:
    return "".join(text.split())


class TemplateCheck:
    """Checks one template. The expected outputs come from transformers alone."""

    def __init__(self, source: str) -> None:
        accept_llama_cpp_templates()
        self._tokenizer = byte_tokenizer(source)
        self._prompt = self._render([])
        self._ends = self._find_ends()
        self._tokenizer.add_tokens(self._ends, special_tokens=True)
        eos = tuple(self._tokenizer.convert_tokens_to_ids(self._ends))
        self.chat = ChatTokenizer(self._tokenizer, eos)
        self.slips: Counter[str] = Counter()
        """How many damaged outputs had each result."""
        self._table = build_token_table(self.chat.vocabulary)

    def _render(self, messages: list[dict[str, Any]]) -> str:
        """Return what follows the question; empty if the template refuses."""
        try:
            text: str = self._tokenizer.apply_chat_template(
                [{"role": "user", "content": QUESTION.content}, *messages],
                tools=[to_openai_tool(tool) for tool in TOOLS],
                add_generation_prompt=not messages,
                tokenize=False,
                **OPTIONS,
            )
        except Exception:  # noqa: BLE001 - templates refuse by any exception
            return ""
        return text.partition(QUESTION.content)[2]

    def _turn(self, message: Message) -> str:
        """Render a message; the result is empty if the template leaves out a part of it."""
        parts = [message.content, message.reasoning, *(call.name for call in message.calls)]
        for has_field, content, convert in product(
            (bool(message.reasoning), True), (message.content, None), (json.loads, str)
        ):
            form: dict[str, Any] = {"role": "assistant", "content": content}
            if has_field:
                form["reasoning_content"] = form["reasoning"] = message.reasoning
            for call in message.calls:
                function = {"name": call.name, "arguments": convert(call.arguments)}
                entry = {"type": "function", "id": call.id, "function": function}
                form.setdefault("tool_calls", []).append(entry)
            turn = self._render([form])
            if all(part in turn for part in parts) and "{'path'" not in turn:
                return turn
        return ""

    def _find_ends(self) -> list[str]:
        """Guess the tokens that end an output, which a model's configuration would name."""
        after_text = TOKEN.findall(self._turn(CASES["text"]).partition("Done.")[2])
        before_call, _, rest = self._turn(CASES["one call"]).partition("a.py")
        after_call = TOKEN.findall(rest)
        pattern = r"eos|END_OF_TURN|<\|(?:calls?|eom_id|im_end|eot_id)\|>|<\|tool_response>"
        ends = [token for token in after_text + after_call if re.search(pattern, token)]
        if not {*ends} & {*after_text} and "<|calls|>" not in ends:
            ends += after_text[-1:]
        if before_call.startswith(self._prompt):
            ends = [end for end in ends if end not in before_call.removeprefix(self._prompt)]
        return list(dict.fromkeys(["</s>", *ends]))

    def output(self, message: Message) -> tuple[str, str] | None:
        """Return the end of the prompt, and what the model writes after it for a message."""
        turn = self._turn(message)
        if not turn:
            return None
        start = 0
        for expected, piece in zip(PIECE.findall(self._prompt), PIECE.findall(turn), strict=False):
            is_same = piece.strip() == expected.strip()
            if is_same or (TOKEN.match(piece) and self._prompt.endswith(piece)):
                start += len(piece)
            if not is_same:
                break
        prompt = turn[:start]
        output = turn[start:].removeprefix(self._prompt[len(self._prompt.rstrip()) :])
        last_part = message.calls[-1].name if message.calls else message.content
        for end in self._ends:
            if (index := output.find(end, output.index(last_part))) >= 0:
                output = output[:index]
        if message.content not in output or any(end in output for end in self._ends):
            return None  # The template makes two turns of it.
        if markers := self.chat.vocabulary.markers:
            if markers.end not in output:
                prompt = ""  # The template shows this message only with reasoning turned off.
            elif markers.begin not in prompt + output:
                prompt = self._prompt
            elif message.content and not message.reasoning and markers.begin + "Done." in output:
                return None  # The template prints this text as reasoning.
        return prompt, output.rstrip()

    def write(self, chat: list[Message]) -> str:
        """Return pxd's prompt for a tool loop."""
        return self.chat._template.write(chat, OPTIONS, (TOOL,))

    def faults(self) -> Iterator[str]:
        """Say what pxd gets wrong. Raises `ModelError` if it refuses tools."""
        self.chat.encode_chat([QUESTION], OPTIONS, tools=TOOLS)
        form = self.chat.vocabulary.tool_format
        for name, message in CASES.items():
            sample = self.output(message)
            if sample is None and message.calls and not (message.content or message.reasoning):
                sample = None if form.origin == "template" else ("", form.write(message.calls))
            if sample is None:
                continue
            prompt, output = sample
            if name == "code" and re.search(
                """code=(['"]) +if a < b:\n.*print\\("é", {'x""", output
            ):
                continue  # Without escapes, this is not Python.
            for fault in self._faults_in(message, prompt, output):
                yield f"{name}: {fault}: {output!r}"
            if message.calls and not (message.content or message.reasoning):
                yield from self._faults_after_damage(message, prompt, output)

    def _faults_after_damage(self, message: Message, prompt_end: str, output: str) -> Iterator[str]:
        prompt = self._tokenizer.encode(prompt_end)
        meant = [(call.name, json.loads(call.arguments)) for call in message.calls]
        for damaged in damage_markers(output):
            parsed = self.chat.vocabulary.output_parser(prompt, TOOLS).finish(damaged)
            calls = [(call.name, json.loads(call.arguments)) for call in parsed.calls]
            if any(call not in meant for call in calls):
                self.slips["a wrong call"] += 1
                yield f"damaged: read as {calls}: {damaged!r}"
            else:
                self.slips["the right call" if calls == meant else "no call"] += 1

    def _faults_in(self, message: Message, prompt_end: str, output: str) -> Iterator[str]:
        prompt = self._tokenizer.encode(prompt_end)
        tokens = self._tokenizer.encode(output)
        calls = [(call.name, json.loads(call.arguments)) for call in message.calls]
        for step in (len(tokens), 1):
            actual = self._read(prompt, tokens, step)
            if actual != (message.reasoning, message.content, calls):
                yield f"read as {actual} in steps of {step}"
        # Grammars put text before calls, and nested values in tags as JSON. They escape no letter,
        # and limit indentation.
        is_exempt = (calls and output.endswith("Done.")) or re.search(
            r">\s*\[\{'line|u00e9| {17}", output
        )
        for needed in (False,) if message.content else (False, True):
            if not is_exempt and not self._allows(prompt, tokens, ToolConstraint(TOOLS, needed)):
                yield f"the grammar for {'required' if needed else 'strict'} tools forbids it"
        if message == CASES["one call"]:
            chat = [QUESTION, message, Message("tool", "pass", tool_call_id=OPEN.id)]
            history = self._tokenizer.decode(self.chat.encode_chat(chat, OPTIONS, tools=TOOLS))
            call = output[output.index(OPEN.name) : output.index("a.py") + len("a.py")]
            if _squeeze(call) not in _squeeze(history):
                yield "the next prompt has another syntax"

    def _read(self, prompt: list[int], tokens: list[int], step: int) -> tuple[str, str, list[Any]]:
        text = OutputText(self.chat.vocabulary.with_think_tags(), (), prompt, TOOLS)
        groups = [tokens[at : at + step] for at in range(0, len(tokens), step)]
        deltas = [delta for group in groups for delta in text.add(group, (), None)]
        deltas.extend(text.add((), (), "stop"))
        return (
            "".join(delta.reasoning for delta in deltas),
            "".join(delta.text for delta in deltas).strip(),
            [(call.name, json.loads(call.arguments)) for delta in deltas for call in delta.calls],
        )

    def _allows(self, prompt: list[int], tokens: list[int], calls: ToolConstraint) -> bool:
        vocabulary = self.chat.vocabulary
        grammar = write_grammar(
            vocabulary, None, calls, starts_in_reasoning=vocabulary.ends_in_reasoning(prompt)
        )
        matcher = LLMatcher(self._table, grammar.decode(), log_level=0, limits=PARSER_LIMITS)
        return matcher.consume_tokens(tokens) and matcher.is_accepting()


def _check_appended_messages(name: str, check: TemplateCheck) -> tuple[list[str], list[str]]:
    """Describe the changes of the earlier prompt: the faults, and the known exceptions."""
    try:
        check.write(LOOPS["plain"])
    except (ModelError, TemplateError) as error:
        return [], [f"exception: it cannot print a tool loop: {error}"]
    faults = []
    reasons: Counter[str] = Counter()
    for loop, addition in find_changes(check.write):
        if reason := explain_change(name, loop, addition):
            reasons[reason] += 1
        else:
            faults.append(f"appending {addition!r} to the loop {loop!r} changes the earlier prompt")
    return faults, [
        f"exception: the earlier prompt changes in {count} cases, because {reason}"
        for reason, count in reasons.items()
    ]


def check_file(path: Path, slips: Counter[str]) -> tuple[str, list[str]]:
    """Return the result for a template, and the details. Add to the counts in `slips`."""
    source = path.read_text()
    check = TemplateCheck(source)
    try:
        faults = list(check.faults())
    except ModelError as error:
        result, details = "refused", [str(error)]
    else:
        result, details = ("WRONG", faults) if faults else ("passed", [])
    faults, exceptions = _check_appended_messages(path.stem, check)
    details += faults + exceptions
    if faults:
        result = "WRONG"
    slips.update(check.slips)
    if check.chat.vocabulary.tool_format.origin != "template" and result != "refused":
        details.append(check.chat.vocabulary.tool_format.describe())
    return result if "tool" in source or result == "WRONG" else f"{result} without tools", details


def main(arguments: list[str]) -> int:
    hide_torch()
    cache_transformers_index()
    totals: Counter[str] = Counter()
    slips: Counter[str] = Counter()
    for root in [*map(Path, arguments)] or [llama_cpp_source() / "models/templates"]:
        for path in sorted(root.glob("*.jinja")) if root.is_dir() else [root]:
            result, details = check_file(path, slips)
            totals[result] += 1
            print(f"{path.stem}: {result}", *details, sep="\n    ", flush=True)
    print("Damaged calls:", ", ".join(f"{count} gave {result}" for result, count in slips.items()))
    print(", ".join(f"{count} {result}" for result, count in sorted(totals.items())))
    return 1 if totals["WRONG"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
