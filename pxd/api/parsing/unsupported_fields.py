"""Lists the fields of other servers that would change the output and that pxd refuses."""

from collections.abc import Mapping
from typing import Any

import msgspec

from pxd.serving.requests.generation import InvalidRequest

UNSUPPORTED_IF_SET = frozenset(
    (
        *("audio", "background", "conversation", "echo", "functions", "prompt", "suffix"),
        *("mcp_servers", "response_format", "tools"),
        # vLLM's
        *("add_special_tokens", "allowed_token_ids", "bad_words", "chat_template", "documents"),
        *("cache_salt", "include_stop_str_in_output", "logits_processors"),
        *("prompt_embeds", "repetition_detection", "structural_tag", "use_beam_search"),
        *("vllm_xargs", "watermarking", "skip_special_tokens", "chat_template_kwargs"),
        *("logprob_token_ids", "return_tokens_as_token_ids", "return_prompt_text"),
        *("return_token_offsets", "return_weight_versions", "routed_experts_prompt_start"),
        *("media_io_kwargs", "mm_processor_kwargs", "kv_transfer_params", "ec_transfer_params"),
        *("enable_response_messages", "previous_input_messages"),
        *("instruction", "max_tokens_per_query"),
        # SGLang's and Parallax's
        *("custom_logit_processor", "custom_params", "input_ids", "lora_path", "no_stop_trim"),
        *("sampling_params", "session_params", "stop_regex", "task"),
        "watermark",
        # llama.cpp's and Ollama's
        *("context", "dry_multiplier", "dynatemp_range", "images", "lora", "min_keep", "mirostat"),
        *("n_indent", "reasoning_budget_message", "samplers"),
        *("t_max_predict_ms", "template", "xtc_probability"),
    )
)
"""Fields that would change the output or its privacy, unless they are false, 0 or empty."""

HARMLESS_VALUES: dict[str, tuple[Any, ...]] = {
    "best_of": (1,),
    "embed_dtype": ("float32",),
    "endianness": ("native", "little"),
    "function_call": ("auto", "none"),
    "include_reasoning": (True,),
    "length_penalty": (1,),
    "max_new_tokens": (-1,),
    "min_new_tokens": (0,),
    "modalities": (["text"],),
    "n_probs": (0,),
    "padding": ("do_not_pad", False),
    "reasoning_budget_tokens": (-1,),
    "reasoning_format": ("auto", "deepseek"),
    "separate_reasoning": (True,),
    "stream_interval": (1,),
    "thinking_budget": (-1,),
    "thinking_budget_tokens": (-1,),
    "thinking_token_budget": (-1,),
    "top_n_sigma": (0, -1),
    "truncate_prompt_tokens": (-1,),
    "typical_p": (1,),
    "use_activation": (True,),
    "web_search_options": (),
}
"""Fields that would change the output, unless they have one of these values."""


def refuse_unsupported(
    fields: Mapping[str, msgspec.Raw], request_type: type[Any], param_prefix: str
) -> None:
    """Raise `InvalidRequest` for a listed field that is set, unless `request_type` supports it."""
    unsupported = (UNSUPPORTED_IF_SET | HARMLESS_VALUES.keys()) - set(
        request_type.__struct_fields__
    )
    for name in fields.keys() & unsupported:
        value = msgspec.json.decode(fields[name])
        is_off = not value if name in UNSUPPORTED_IF_SET else value in HARMLESS_VALUES[name]
        if value is not None and not is_off:
            raise unsupported_parameter_error(param_prefix + name, "pxd does not support this")


def unsupported_parameter_error(param: str, why: str) -> InvalidRequest:
    return InvalidRequest(f"{param}: {why}", param=param, code="unsupported_parameter")
