"""What models are called, and which one a client means."""

import pytest

from pxd.cluster.model_names import (
    find_similar_names,
    resolve_model_name,
    shortest_unique_name,
    suggest_names,
)

HUB = "/home/ann/.cache/huggingface/hub/models--Qwen--Qwen3-8B/snapshots/0123abcd"


@pytest.mark.parametrize(
    ("source", "name", "longer"),
    [
        ("demo", "demo", "demo"),
        ("Qwen/Qwen3-8B", "Qwen3-8B", "Qwen/Qwen3-8B"),
        ("/home/ann/models/tiny/", "tiny", "models/tiny"),
        (HUB, "Qwen3-8B", "Qwen/Qwen3-8B"),
        (f"{HUB}-GGUF/Qwen3-8B-Q4_K_M.gguf", "Qwen3-8B:Q4_K_M", "Qwen/Qwen3-8B:Q4_K_M"),
        (
            f"{HUB}/UD-IQ1_S/a-UD-IQ1_S-00001-of-00003.gguf",
            "Qwen3-8B:UD-IQ1_S",
            "Qwen/Qwen3-8B:UD-IQ1_S",
        ),
        ("/data/manifests/registry.ollama.ai/library/qwen3/8b", "qwen3:8b", "library/qwen3:8b"),
        ("/data/manifests/hf.co/Qwen/Qwen3-GGUF/latest", "Qwen3-GGUF", "Qwen/Qwen3-GGUF"),
        ("/", "/", "/"),
    ],
)
def test_shortest_unique_name_adds_the_owner_only_on_collision(
    source: str, name: str, longer: str
) -> None:
    assert shortest_unique_name(source) == name
    assert shortest_unique_name(source, {name.upper()}) == longer


SERVED = {
    "Qwen3-8B": "Qwen/Qwen3-8B",
    "tiny": "/home/ann/models/tiny",
    "ben/tiny": "/home/ben/tiny",
    "SmolLM2": "/data/SmolLM2",
    "Qwen3-8B:Q8_0": f"{HUB}/Qwen3-8B-Q8_0.gguf",
}


@pytest.mark.parametrize(
    ("asked", "name"),
    [
        ("qwen3-8b:latest", "Qwen3-8B"),
        ("qwen/qwen3-8b", "Qwen3-8B"),
        ("HuggingFaceTB/SmolLM2", "SmolLM2"),
        ("hf.co/Qwen/Qwen3-8B:q8_0", "Qwen3-8B:Q8_0"),
        ("/home/ann/models/tiny", "tiny"),
        ("Tiny", "tiny"),
        ("ben/tiny", "ben/tiny"),
        # Another owner's model, and a model on another machine.
        ("acme/Qwen3-8B", None),
        ("acme/Qwen3-8B:Q8_0", None),
        ("/home/eve/SmolLM2", None),
        # Either of two.
        ("acme/tiny", None),
        ("gpt-4o", None),
        ("", None),
    ],
)
def test_resolve_model_name_accepts_unambiguous_name_variants(asked: str, name: str | None) -> None:
    assert resolve_model_name(asked, SERVED) == name


def test_bare_name_of_an_owner_qualified_model_is_only_suggested() -> None:
    left = {"ben/tiny": SERVED["ben/tiny"]}
    assert resolve_model_name("tiny", left) is None
    assert suggest_names("tiny", left) == "closest match: ben/tiny"
    assert (
        suggest_names("gpt-4o", SERVED)
        == "available: Qwen3-8B, tiny, ben/tiny, SmolLM2, Qwen3-8B:Q8_0"
    )


@pytest.mark.parametrize(
    ("asked", "near"),
    [
        ("llama3.2", ["Llama-3.2-1B-Instruct"]),
        ("qwen3:8b", ["Qwen3-8B-4bit"]),
        ("qwen3:latest", ["Qwen3-0.6B", "Qwen3-8B-4bit"]),
        ("hf.co/acme/gema-3-1b", ["gemma-3-1b-it"]),
        ("dmeo", ["demo"]),
        ("gpt-4o", []),
        ("", []),
    ],
)
def test_find_similar_names_matches_typos_and_ollama_style_names(
    asked: str, near: list[str]
) -> None:
    names = ["demo", "Llama-3.2-1B-Instruct", "Qwen3-8B-4bit", "Qwen3-0.6B", "gemma-3-1b-it"]
    assert find_similar_names(asked, names) == near
