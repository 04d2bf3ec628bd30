"""Makes an executor's logits favor the tokens that `scripted_node` has left for a request."""

import json
import os
import runpy
from pathlib import Path

CERTAIN = 100.0


def follow_script(module):
    start = module.Sampler.start

    def start_scripted(sampler, logits, states, positions, requests):
        logits = logits.copy()
        for row, (state, position) in enumerate(zip(states, positions, strict=True)):
            script = Path(os.environ["CARD_DIR"], f"{state.params.seed}.json")
            if script.exists():
                first_position, tokens = json.loads(script.read_text())
                token = tokens[min(position - first_position, len(tokens) - 1)]
                logits[row, token] = logits[row].max() + CERTAIN
        return start(sampler, logits, states, positions, requests)

    module.Sampler.start = start_scripted
    # The script's token is not among the card's candidates, so every row needs all its logits.
    module.Sampler._decide_by_candidates = lambda *_: {}
    module.Sampler.find_undecided = lambda _, candidates, *__: range(len(candidates.totals))


card_site = Path(__file__).parents[3] / "simulated_card/sparse_site/sitecustomize.py"
runpy.run_path(str(card_site))["PATCHES"]["pxd.worker.sampling.sampler"] = follow_script
