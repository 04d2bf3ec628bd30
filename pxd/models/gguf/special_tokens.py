"""Finds the special tokens of a GGUF file as llama.cpp does: by their types, ids and texts."""

from pxd.models.config import Config
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import read_metadata_value
from pxd.models.infill_templates import PREFIX, SUFFIX, family_tokens
from pxd.weights.gguf import GgufHeader

MAX_SPECIAL_TOKENS = 1 << 17

_END_OF_GENERATION = {
    "<|eot_id|>", "<|eom_id|>", "<|eot|>", "<|im_end|>", "<|ifm|im_end|>", "<|end|>", "<|return|>",
    "<|call|>", "<|calls|>", "<|flush|>", "<end_of_turn>", "<|endoftext|>", "<|end_of_text|>",
    "</s>", "<EOT>", "_<EOT>", "[EOT]", "[EOS]", "<end_of_utterance>", "<eos>", "<turn|>",
    "<|tool_response>", "<\uff5cend\u2581of\u2581sentence\uff5c>", "[e~[",
    # Padding, and the borders of files and repositories, in models that fill in code.
    "<|fim_pad|>", "<fim-pad>", "<fim_pad>", "<PAD>", "[PAD]", "<|fim_repo|>", "<|repo_name|>",
    "<fim-repo>", "<REPO>", "<reponame>", "<|file_sep|>",
}  # fmt: skip
"""llama.cpp knows these tokens by their text, so files need neither name nor mark them."""
# GGUF's token types.
_NORMAL = 1
_UNKNOWN = 2
_CONTROL = 3
_USER_DEFINED = 4
_FIM = (("fim_pre", "fim_suf", "fim_mid"), ("prefix", "suffix", "middle"))
"""The keys of the prefix, suffix and middle tokens for fill-in-the-middle: in current files, and in
older ones."""


def special_tokens(header: GgufHeader, templates: str) -> tuple[Config, Config]:
    """Return the settings for tokenizer_config.json and generation_config.json. `templates` has the
    text of the chat templates and stop strings. Raises `ModelError`."""
    tokens = read_metadata_value(header, "tokenizer.ggml.tokens", list[str])
    kinds = read_metadata_value(
        header, "tokenizer.ggml.token_type", list[int], [_NORMAL] * len(tokens)
    )
    if len(kinds) < len(tokens):
        raise ModelError(f"it has {len(tokens)} tokens, but types for only {len(kinds)}")
    ids = {text: token for token, text in enumerate(tokens)}

    def declared_ids(*keys: str) -> list[int]:
        """Return the token ids under these keys. Like llama.cpp, skip ids that are out of range."""
        values = (
            read_metadata_value(header, f"tokenizer.ggml.{key}_token_id", int, -1) for key in keys
        )
        return [token for token in values if 0 <= token < len(tokens)]

    ends = _END_OF_GENERATION & ids.keys()
    if ends >= {"<|return|>", "<|call|>"} or ends >= {"<|calls|>", "<|flush|>"}:
        ends.discard("<|end|>")  # There it ends only one part of the output.
    if "</s>" in ends and kinds[ids["</s>"]] != _CONTROL and "</s>" not in templates:
        ends.remove("</s>")  # Gemma and Qwen have it as a tag of HTML.
    eos = declared_ids("eos", "eot", "eom", "fim_pad", "fim_rep", "fim_sep")
    generation: Config = {"eos_token_id": [*dict.fromkeys(eos + sorted(ids[end] for end in ends))]}
    # Prefer the fill-in-the-middle tokens of a known family to those that the file declares.
    infill = family_tokens(ids)
    for keys in _FIM:
        if infill:
            break
        fim_ids = declared_ids(*keys)
        if len(fim_ids) == 3:
            infill = tuple(tokens[token] for token in fim_ids)
            prefix, suffix, middle = infill
            generation["infill_template"] = f"{prefix}{PREFIX}{suffix}{SUFFIX}{middle}"
    if suppressed := read_metadata_value(header, "tokenizer.ggml.suppress_tokens", list[int], []):
        generation["suppress_tokens"] = suppressed
    for text in (*ends, *infill):
        kinds[ids[text]] = _CONTROL
    if sum(map(kinds.count, (_UNKNOWN, _CONTROL, _USER_DEFINED))) > MAX_SPECIAL_TOKENS:
        raise ModelError(f"it has more than {MAX_SPECIAL_TOKENS} special tokens")
    added = {
        token: {"content": text, "special": kind != _USER_DEFINED}
        for token, (text, kind) in enumerate(zip(tokens, kinds, strict=False))
        if kind in (_UNKNOWN, _CONTROL, _USER_DEFINED)
    }
    # From transformers' names to GGUF's keys. "seperator" is how GGUF spells it.
    roles = {"bos": "bos", "eos": "eos", "unk": "unknown", "pad": "padding", "sep": "seperator"}
    texts: Config = {
        f"{role}_token": tokens[token] for role, key in roles.items() for token in declared_ids(key)
    }
    return texts | {"added_tokens_decoder": added}, generation
