"""Writes a model with random weights in bfloat16, as transformers saves it.

    python -m tests.checks.gpu.random_safetensors NAME DIRECTORY

It runs in the environment of the engine that will load the model, which has PyTorch.
"""

import sys
from pathlib import Path

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

from tests.backends.llama_cpp.tiny import SPECIAL, TEMPLATE
from tests.checks.gpu.models import CONFIGS
from tests.checks.gpu.random_gguf import NUM_SILENT_TOKENS, choose_deviation
from tests.simulated_card.shapes import tokenizer_metadata


def save_tokenizer(vocab_size: int, directory: Path) -> None:
    """Save the tokenizer of the GGUF files."""
    metadata = tokenizer_metadata(vocab_size, TEMPLATE)
    vocabulary = {token: index for index, token in enumerate(metadata["tokenizer.ggml.tokens"])}
    merges = [tuple(merge.split()) for merge in metadata["tokenizer.ggml.merges"]]
    tokenizer = Tokenizer(models.BPE(vocabulary, merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(list(SPECIAL))
    wrapped = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<|im_end|>")
    wrapped.chat_template = TEMPLATE
    wrapped.save_pretrained(directory)


@torch.no_grad()
def main(name: str, directory: str) -> None:
    config = AutoConfig.for_model(**CONFIGS[name], eos_token_id=SPECIAL.index("<|im_end|>"))
    torch.manual_seed(0)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    for key, weight in model.named_parameters():
        if weight.ndim > 1:
            weight.normal_(0, choose_deviation(key, weight.shape[-1]))
        elif key.endswith("A_log"):
            weight.fill_(-3)  # Recurrent states decay slowly.
    model.lm_head.weight[:NUM_SILENT_TOKENS] = 0
    model.save_pretrained(directory, max_shard_size="2GB")
    save_tokenizer(config.vocab_size, Path(directory))


if __name__ == "__main__":
    main(*sys.argv[1:])
