"""Compares the encoders of a running node with sentence-transformers, which must be installed.

    python -m scripts.compare_encoders cross-encoder/ms-marco-MiniLM-L6-v2 COPY=ORIGINAL ...

Each model is a directory or a hub id that the node serves. With `=`, the node's model on the left,
such as a GGUF file, is compared with the one on the right.
"""

import argparse
import sys
from importlib import import_module
from typing import Any

import httpx
import numpy as np

TOLERANCE = 1e-3
QUERY = "How many people live in Berlin?"
TEXTS = [
    "Berlin has a population of 3,520,031 registered inhabitants in an area of 891.82 km².",
    "Hi",
    "New York City is famous for the Metropolitan Museum of Art. " * 9,
    "  Größe und   Einwohnerzahl: ÇA dépend, naïve café!\n柏林有多少人\uff1f 🙂 ",
    "Berlin is well known for its museums and its nightlife.",
    "Berlin is well known for its museums.",
    "",
    "def add(a, b):\n\treturn a + b  # [SEP] </s>",
    " ".join(f"Sentence {number} is about the people of Berlin." for number in range(90)),
]
"""Of mixed lengths. The last one is beyond most models' limits."""


def _post(url: str, **body: Any) -> Any:
    answer = httpx.post(url, json=body, timeout=600)
    if answer.is_error:
        sys.exit(f"{url}: {answer.text}")
    return answer.json()


def difference(url: str, served: str, original: str) -> float:
    """The largest difference in any dimension or score, for all texts in one request."""
    library = import_module("sentence_transformers")
    if "rerank" in _post(f"{url}/api/show", model=served)["capabilities"]:
        body = {"model": served, "query": QUERY, "documents": TEXTS, "truncate": True}
        results = _post(f"{url}/v1/rerank", **body)["results"]
        found = [each["relevance_score"] for each in sorted(results, key=lambda r: r["index"])]
        expected = library.CrossEncoder(original).predict([(QUERY, text) for text in TEXTS])
    else:
        found = _post(f"{url}/api/embed", model=served, input=TEXTS)["embeddings"]
        model = library.SentenceTransformer(original)
        expected = model.encode(TEXTS, normalize_embeddings=True)
    return float(np.abs(np.array(found) - expected).max())


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m scripts.compare_encoders",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("models", nargs="+")
    parser.add_argument("--url", default="http://127.0.0.1:8470")
    given, failed = parser.parse_args(), False
    for model in given.models:
        served, _, original = model.partition("=")
        found = difference(given.url, served, original or served)
        failed |= not found <= TOLERANCE
        print(f"{served}: differs by {found:.1e}", flush=True)
    return failed


if __name__ == "__main__":
    sys.exit(main())
