"""Makes a directory in which one stage of a model looks like a whole model to SGLang.

SGLang loads from a directory, and refuses an index that names absent files. So each stage gets its
own directory with links to the files that it needs, an index of only those, and a matching
configuration.
"""

import json
from pathlib import Path

from safetensors import safe_open
from safetensors.torch import save_file

from pxd.executors.protocol import ExecutorError
from pxd.models.config import Config
from pxd.models.describe import ModelFiles
from pxd.models.shards import INDEX_NAME

TIED_LM_HEAD_FILE = "tied-head.safetensors"
"""No shard has this name, so it is never written through a link to one."""


def populate_stage_directory(
    source: Path, target: Path, model_files: ModelFiles, start: int, end: int, config: Config
) -> None:
    """Fill the empty directory `target` with layers [start, end) of the model in `source`.

    A last stage that is not the first has no embedding to share, so it gets a copy of a tied one
    as its `lm_head`. Raises `ExecutorError`, and `OSError` if there is no disk space for that.
    """
    file_names = model_files.files_for(start, end)
    weight_map = {
        tensor: file_name
        for tensor, file_name in model_files.shards.items()
        if file_name in file_names
    }
    for file_name in file_names:
        (target / file_name).symlink_to((source / file_name).resolve())
    # Only a stage that is the whole model can tie its `lm_head` to the embedding.
    if end - start < model_files.layers:
        if model_files.tied and end == model_files.layers:
            _copy_lm_head(target, model_files, weight_map)
            weight_map["lm_head.weight"] = TIED_LM_HEAD_FILE
        config = {**config, "tie_word_embeddings": False}
    (target / INDEX_NAME).write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))
    (target / "config.json").write_text(json.dumps(config))


def _copy_lm_head(target: Path, model_files: ModelFiles, weight_map: dict[str, str]) -> None:
    """Write the embedding to a separate file, as `lm_head`."""
    # Multi-token prediction layers may have embeddings too.
    names = [
        name
        for name in weight_map
        if name.endswith("embed_tokens.weight") and not model_files.is_ignorable(name)
    ]
    if not names:
        raise ExecutorError("the checkpoint lacks lm_head.weight and model.embed_tokens.weight")
    with safe_open(target / weight_map[names[0]], framework="pt") as file:
        save_file({"lm_head.weight": file.get_tensor(names[0])}, target / TIED_LM_HEAD_FILE)
