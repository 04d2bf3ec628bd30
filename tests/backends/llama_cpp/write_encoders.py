"""Writes tiny encoders with llama.cpp's own converter, and what transformers computes for the
originals with their tokenizers. LLAMA_CPP is a directory with its source.

python -m tests.backends.llama_cpp.write_encoders LLAMA_CPP
"""

import io
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

FILES = Path(__file__).with_name("encoders")
TEXTS = ("Où est  the Café?", "the cafés are \uff4fpen, the cats unknown", "cat")
QUERY = "the open café"

ENCODERS = {
    "bert": ("bert", "", "wordpiece"),
    "nomic-bert": ("nomic_bert", "", "wordpiece"),
    "xlm-roberta": ("xlm-roberta", "", "unigram"),
    "xlm-roberta-reranker": ("xlm-roberta", "ForSequenceClassification", "unigram"),
    "modern-bert": ("modernbert", "", "bpe"),
    "modern-bert-reranker": ("modernbert", "ForSequenceClassification", "bpe"),
    "bert-reranker": ("bert", "ForSequenceClassification", "wordpiece"),
}
"""Each file's `model_type`, head and tokenizer."""
# fmt: off
_SIZES = {
    "hidden_size": 16, "num_hidden_layers": 3, "num_attention_heads": 2, "intermediate_size": 24,
    "max_position_embeddings": 64,
}
_MORE: dict[str, dict[str, Any]] = {
    "xlm-roberta": {"type_vocab_size": 1},
    "modernbert": {
        "local_attention": 4, "global_attn_every_n_layers": 2, "local_rope_theta": 50.0,
        "global_rope_theta": 700.0, "classifier_pooling": "cls", "bos_token_id": 2,
        "eos_token_id": 3, "cls_token_id": 2, "sep_token_id": 3, "layer_norm_eps": 1e-5,
    },
}
_NOMIC = {
    "n_positions": 8192, "activation_function": "swiglu", "causal": False, "qkv_proj_bias": False,
    "mlp_fc1_bias": False, "mlp_fc2_bias": False, "prenorm": False, "rotary_emb_fraction": 1.0,
    "rotary_emb_interleaved": False, "rotary_emb_scale_base": None, "n_layer": 3,
}
"""What the makers' config.json has, and the converter checks."""
# fmt: on
_SPECIAL = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"]


def _unigram(directory: Path) -> Any:
    from sentencepiece import SentencePieceTrainer, sentencepiece_model_pb2
    from transformers import XLMRobertaTokenizer

    rules, model = directory / "rules.tsv", io.BytesIO()
    rules.write_text("FF4F\t6F\n")  # The full-width o.
    SentencePieceTrainer.train(
        sentence_iterator=iter([*TEXTS[1:], QUERY]),
        model_writer=model,
        vocab_size=24,
        hard_vocab_limit=False,
        normalization_rule_tsv=str(rules),
        minloglevel=2,
    )
    (directory / "sentencepiece.bpe.model").write_bytes(model.getvalue())
    read = sentencepiece_model_pb2.ModelProto.FromString(model.getvalue())
    first = [(token, 0.0) for token in ("<s>", "<pad>", "</s>", "<unk>")]
    pieces = [*first, *((each.piece, each.score) for each in read.pieces[3:]), ("<mask>", 0.0)]
    charsmap = read.normalizer_spec.precompiled_charsmap
    return XLMRobertaTokenizer(pieces, _spm_precompiled_charsmap=charsmap)


def _tokenizer(kind: str, directory: Path) -> Any:
    from tokenizers import ByteLevelBPETokenizer, processors
    from transformers import BertTokenizer, PreTrainedTokenizerFast

    if kind == "unigram":
        return _unigram(directory)
    if kind == "wordpiece":
        words = [*_SPECIAL, "the", "cafe", "cat", "##s", "open", "ou", "?", ",", "are"]
        return BertTokenizer({word: index for index, word in enumerate(words)})
    made = ByteLevelBPETokenizer()
    made.train_from_iterator(TEXTS, vocab_size=275, min_frequency=1, special_tokens=_SPECIAL)
    made.post_processor = processors.TemplateProcessing(
        "[CLS] $A [SEP]", "[CLS] $A [SEP] $B [SEP]", [("[CLS]", 2), ("[SEP]", 3)]
    )
    special = {f"{token[1:-1].lower()}_token": token for token in _SPECIAL}
    return PreTrainedTokenizerFast(tokenizer_object=made._tokenizer, **special)


def _write_original(name: str, directory: Path) -> np.ndarray:
    """Returns each text's first hidden state, or its logit: float32 ``(texts, n)``."""
    import torch
    import transformers

    family, head, kind = ENCODERS[name]
    tokenizer = _tokenizer(kind, directory)
    tokenizer.save_pretrained(directory)
    settings = _SIZES | _MORE.get(family, {}) | ({"num_labels": 1} if head else {})
    settings |= {"vocab_size": len(tokenizer), "pad_token_id": tokenizer.pad_token_id}
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **settings)
    model = getattr(transformers, f"AutoModel{head}").from_config(config).requires_grad_(False)
    for weight in model.eval().parameters():
        weight += 0.3 * torch.randn_like(weight)
    model.save_pretrained(directory)
    written = json.loads((directory / "config.json").read_text())
    written |= _NOMIC if family == "nomic_bert" else {}
    (directory / "config.json").write_text(json.dumps(settings | written))
    if head:
        pairs = (tokenizer(QUERY, text, return_tensors="pt") for text in TEXTS)
        return np.array([model(**pair).logits[0] for pair in pairs])
    (directory / "modules.json").write_text('[{"type": "Pooling", "path": "1_Pooling"}]')
    (directory / "1_Pooling").mkdir()
    (directory / "1_Pooling/config.json").write_text('{"pooling_mode_cls_token": true}')
    texts = (tokenizer(text, return_tensors="pt") for text in TEXTS)
    return np.array([model(**text).last_hidden_state[0, 0] for text in texts])


def main(llama_cpp: Path) -> None:
    sys.path[:0] = [str(llama_cpp), str(llama_cpp / "gguf-py")]
    from conversion import get_model_class
    from gguf import LlamaFileType

    for name, (*_, kind) in ENCODERS.items():
        with tempfile.TemporaryDirectory() as scratch:
            original = Path(scratch)
            expected = _write_original(name, original)
            if name != "bert-reranker":  # which is refused
                np.save(FILES / f"{name}.npy", expected)
            config = json.loads((original / "config.json").read_text())
            converter = get_model_class(config["architectures"][0])
            # It knows the real tokenizers by their digests.
            pre = "modern-bert" if kind == "bpe" else "bert-bge"
            converter.get_vocab_base_pre = lambda *_, pre=pre: pre
            file = FILES / f"{name}.gguf"
            converter(original, LlamaFileType.ALL_F32, file, model_name=name).write()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
