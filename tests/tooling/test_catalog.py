"""The script that writes the catalog of models."""

from scripts.lib.catalog import split_config


def test_split_config_separates_model_config_from_quantization_config() -> None:
    rules = {"bits": 4, "model.layers.0.mlp.gate": {"bits": 8}, "ignore": ["lm_head"]}
    text = {"hidden_size": 64, "quantization_config": rules}
    encoder = {"depth": 27, "hidden_act": "gelu"}
    config = {"model_type": "sees", "text_config": text, "vision_config": encoder}
    assert split_config(config) == (
        {"model_type": "sees", "text_config": {"hidden_size": 64}, "vision_config": {"depth": 27}},
        {"quantization_config": {"bits": 4, "ignore": ["lm_head"]}},
    )
