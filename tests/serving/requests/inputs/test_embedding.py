"""Token ids that a client sends to be embedded."""

from types import SimpleNamespace
from typing import Any

import pytest

from pxd.chat.embedding_inputs import InputTokens
from pxd.models.pooling import EmbeddingConfig
from pxd.serving.requests.generation import EmbeddingOptions, Generation, InvalidRequest
from pxd.serving.requests.inputs.embedding import check_task, encode_embedding_input

CLS, SEP = 101, 102


async def encoded(
    *ids: int, template: str = f"{CLS} $ {SEP}", max_seq_length: int | None = None
) -> list[int]:
    async def encode(text: str, *_: object, **__: object) -> InputTokens:
        return InputTokens([int(each) for each in template.replace("$", text and "7").split()])

    vocabulary = SimpleNamespace(embedding=EmbeddingConfig(max_tokens=max_seq_length))
    chat: Any = SimpleNamespace(vocabulary=vocabulary, encode_input=encode)
    generation = Generation(embeds=True, embedding=EmbeddingOptions(truncate=4))
    return (await encode_embedding_input(chat, ids, generation, 512, ""))[0]


async def test_truncating_token_id_input_keeps_cls_and_sep() -> None:
    assert await encoded(CLS, 1, 2, 3, SEP) == [CLS, 1, 2, SEP]
    assert await encoded(CLS, 1, 2, 3, SEP, max_seq_length=3) == [CLS, 1, SEP]
    assert await encoded(CLS, 1, 2, 3, 4, template=f"{CLS} $") == [CLS, 1, 2, 3]
    assert await encoded(1, 2, 3, 4, SEP, template=f"$ {SEP}") == [1, 2, 3, SEP]


@pytest.mark.parametrize("template", ["1 $ 2", "1 $", "$ 2", "$", "9906 $ 2", "1 $ 1917"])
async def test_embedding_input_with_another_tokenizers_ids_raises_invalid_request(
    template: str,
) -> None:
    with pytest.raises(InvalidRequest, match="check_embedding_ctx_length=False"):
        await encoded(9906, 1917, template=template)


def test_check_task_rejects_embedding_with_non_embedding_gguf_model() -> None:
    check_task("m", "embedding", "embedding", is_gguf=True)
    with pytest.raises(InvalidRequest, match="does not support embeddings"):
        check_task("m", "", "embedding", is_gguf=True)
