"""Greedy completions from transformers, as a reference."""

from collections.abc import Sequence
from pathlib import Path

import msgspec

HALF_A_CHARACTER = "\N{REPLACEMENT CHARACTER}"


class Completion(msgspec.Struct, frozen=True, kw_only=True):
    """`texts` holds the text so far after each token; `leads` say by how much the log probability
    of each token was above the next best's."""

    prompt_tokens: int
    texts: list[str]
    leads: list[float]

    @property
    def text(self) -> str:
        return self.texts[-1]

    def difference(self, text: str) -> str:
        """Where another text begins to differ, in words."""
        steps = [each.rstrip(HALF_A_CHARACTER) for each in self.texts]
        same = next((n for n, step in enumerate(steps) if not text.startswith(step)), len(steps))
        begin = len(steps[same - 1]) if same else 0
        words = f"after {same} tokens comes {text[begin : begin + 20]!r}"
        if same == len(steps):
            return f"{words} instead of the end"
        wanted = self.text[begin : begin + 20]
        return f"{words} instead of {wanted!r}, which led by {self.leads[same]:.2g} nats"


def transformers_completions(
    model: Path, questions: Sequence[str], tokens: int
) -> list[Completion]:
    """Generate at most `tokens` tokens for each question."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    # Where other programs run, several would mostly wait for each other.
    torch.set_num_threads(1)
    tokenizer = AutoTokenizer.from_pretrained(model)
    network = AutoModelForCausalLM.from_pretrained(model, dtype="auto").eval()
    completions = []
    for question in questions:
        prompt = tokenizer.apply_chat_template(
            [{"role": "user", "content": question}],
            add_generation_prompt=True,
            return_tensors="pt",
            return_dict=True,
        )
        made = network.generate(
            **prompt,
            max_new_tokens=tokens,
            do_sample=False,
            output_logits=True,
            return_dict_in_generate=True,
        )
        count = prompt["input_ids"].shape[1]
        generated = made.sequences[0, count:].tolist()
        ends = range(1, len(generated) + 1)
        best = torch.stack(made.logits)[:, 0].log_softmax(-1).topk(2).values
        completions.append(
            Completion(
                prompt_tokens=count,
                texts=[tokenizer.decode(generated[:end], skip_special_tokens=True) for end in ends],
                leads=(best[:, 0] - best[:, 1]).tolist(),
            )
        )
    return completions
