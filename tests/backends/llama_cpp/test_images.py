"""Chats with images, against llama.cpp's own evaluation of them on the whole file."""

import ctypes
import io
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from tests.support.markers import extended_except

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp.library import declare, llama
from pxd.backends.llama_cpp.vision import mtmd
from pxd.chat.conversation import Message, MessageImage
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.model_options import ModelVariant
from pxd.models.gguf.projector import KINDS, Projector
from pxd.models.vision import read_vision
from pxd.scheduler.blocks import blocks_for
from pxd.worker.backend import Backend
from tests.backends.llama_cpp.answers import load_for_restores
from tests.backends.llama_cpp.plain import PlainLlama, load_stages
from tests.backends.llama_cpp.tiny_vision import MODELS, tiny_seeing_gguf
from tests.backends.restores import check_restores
from tests.models.model_directory import make_model_directory

LAYERS, SEEING = 8, ModelVariant(vision=True)
PROMPT = "<|im_start|>user\nLook: {0} and {0} Well?<|im_end|>\n<|im_start|>assistant\n"


def random_image(width: int, height: int) -> Image.Image:
    return Image.fromarray(np.random.default_rng(width).integers(0, 256, (height, width, 3), "u1"))


def as_png(image: Image.Image) -> bytes:
    image.save(file := io.BytesIO(), "PNG")
    return file.getvalue()


@llama.ggml_backend_sched_eval_callback  # type: ignore[untyped-decorator]
def clear_scaled(tensor: int, ask: bool, _: object) -> bool:
    """Pixtral's graph clears a tensor by scaling it, which leaves any NaN that was in memory."""
    if ask:
        return bool(declare("ggml_op_desc", ctypes.c_char_p, ctypes.c_void_p)(tensor) == b"SCALE")
    declare("ggml_set_zero", ctypes.c_void_p, ctypes.c_void_p)(tensor)
    return True


def evaluate(plain: PlainLlama, mmproj: Path, prompt: str, images: Sequence[Image.Image]) -> int:
    """As llama-mtmd-cli does. Returns the number of tokens."""
    params = mtmd.mtmd_context_params_default()
    params.n_threads = 1
    if Projector(mmproj.parent).name == "pixtral":
        params.cb_eval = clear_scaled
    context = mtmd.mtmd_init_from_file(bytes(mmproj), plain.model, params)
    data = [(ctypes.c_uint8 * len(each.tobytes()))(*each.tobytes()) for each in images]
    bitmaps = [mtmd.mtmd_bitmap_init(*a.size, b) for a, b in zip(images, data, strict=True)]
    text, chunks = prompt.format("<__media__>").encode(), mtmd.mtmd_input_chunks_init()
    given = mtmd.mtmd_input_text(text, len(text), False, True)
    pointers = (ctypes.c_void_p * len(bitmaps))(*bitmaps)
    assert not mtmd.mtmd_tokenize(context, chunks, given, pointers, len(bitmaps))
    end = ctypes.c_int32()
    assert not mtmd.mtmd_helper_eval_chunks(context, plain.context, chunks, 0, 0, 512, True, end)
    mtmd.mtmd_free(context)
    return int(mtmd.mtmd_helper_get_n_tokens(chunks))


@pytest.mark.parametrize("name", extended_except(MODELS, "idefics3", "gemma3", "qwen3vl_merger"))
def test_images_give_the_logits_of_llama_cpp(tmp_path: Path, name: str) -> None:
    file = tiny_seeing_gguf(name, LAYERS, tmp_path)
    directory = make_model_directory(file, tmp_path / "linked")
    # llama.cpp puts a border around Gemma 3's images instead of stretching them.
    images = [random_image(*size) for size in ((150, 150 if name == "gemma3" else 101), (45, 45))]
    plain = PlainLlama(file)
    count = evaluate(plain, directory / "mmproj.gguf", PROMPT, images)
    expected = [plain.logits(), plain.decode([7])]

    assert not Backend("llama.cpp").describe(directory, SEEING).why_no_images
    tokenizer, files = ChatTokenizer.load(directory), [*map(as_png, images)]
    processor = tokenizer.image_processor(directory)
    layouts = [(bytes([n]) * 32, processor.lay_out(each)) for n, each in enumerate(files)]
    chat = [
        Message("user", "Look:  and  Well?", images=(MessageImage(b"", 6), MessageImage(b"", 11)))
    ]
    tokens, spans = tokenizer.encode_with_images(chat, layouts, {})
    assert len(tokens) == count
    for cuts in (), (4,):
        pipeline, logits = load_stages(file, LAYERS, cuts, SEEING)
        first: Any = pipeline.engines[0]
        for span, each in zip(spans, files, strict=True):
            inputs = processor.preprocess(each)
            first.encoded_images[span.digest] = first.runner.config.encode_image(inputs)
        # The first chunk ends inside an image, where that is allowed.
        middle = spans[0].end if spans[0].bidirectional else spans[0].start + 5
        pipeline.step([(1, 0, tokens[:middle], 0), (2, 0, [1, 2], 0)], images={1: spans})
        pipeline.step([(2, 2, [3], 0), (1, middle, tokens[middle:], 1)])
        pipeline.step([(1, count, [7], 1)])
        np.testing.assert_allclose(logits, expected, atol=0.01)


@pytest.mark.parametrize("name", extended_except(MODELS, "gemma3", "qwen3vl_merger"))
def test_restored_cache_with_an_image_matches_recomputed_output(tmp_path: Path, name: str) -> None:
    directory = make_model_directory(tiny_seeing_gguf(name, LAYERS, tmp_path), tmp_path / "linked")
    tokenizer = ChatTokenizer.load(directory)
    processor = tokenizer.image_processor(directory)
    file = as_png(random_image(150, 101))
    chat = [Message("user", "Look: ", images=(MessageImage(b"", 6),))]
    tokens, [span] = tokenizer.encode_with_images(chat, [(bytes(32), processor.lay_out(file))], {})
    images = [[(span, processor.preprocess(file))]]
    for bounds in (0, LAYERS), (0, 4, LAYERS):
        pipeline = load_for_restores(directory, bounds, variant=SEEING)
        check_restores(pipeline, blocks_for(len(tokens)) + 1, tokens, images=images)


def test_unsplit_model_with_image_grids_is_not_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("pxd.backends.llama_cpp.context.GraphCutter")
    file = tiny_seeing_gguf("qwen2vl_merger", LAYERS, tmp_path)
    pipeline, _ = load_stages(file, LAYERS, (), SEEING)
    assert pipeline.infos[0].capabilities.takes_images
    assert len(pipeline.generate([1, 2, 3], 2)) == 2


def test_every_kind_of_projector_is_tested() -> None:
    assert KINDS.keys() <= MODELS.keys()


@pytest.mark.parametrize(
    "name", extended_except(["idefics3", "gemma4v", "pixtral", "qwen2vl_merger"], "qwen2vl_merger")
)
def test_image_embedding_count_matches_the_processors_layout(tmp_path: Path, name: str) -> None:
    file = tiny_seeing_gguf(name, LAYERS, tmp_path)
    directory = make_model_directory(file, tmp_path / "linked")
    processor = ChatTokenizer.load(directory).image_processor(directory)
    first: Any = load_stages(file, LAYERS, (), SEEING)[0].engines[0]
    for size in (1, 1), (1, 190), (3000, 15), (63, 65), (333, 31):
        image = as_png(random_image(*size))
        embeddings = first.runner.config.encode_image(processor.preprocess(image))
        assert embeddings.shape[1] == processor.lay_out(image).count <= processor.estimate(image)


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        (b"idefics3", b"internvl", "projector 'internvl'"),
        (b"mm.model.fc", b"mm.model.xx", "mm.model.fc"),
    ],
)
def test_unusable_mmproj_disables_images_but_text_still_works(
    tmp_path: Path, old: bytes, new: bytes, why: str
) -> None:
    file, mmproj = tiny_seeing_gguf("idefics3", 2, tmp_path), tmp_path / "mmproj-model.gguf"
    mmproj.write_bytes(mmproj.read_bytes().replace(old, new))
    directory = make_model_directory(file, tmp_path / "linked")
    vision = read_vision(directory)
    assert vision
    assert why in vision.refusal + Backend("llama.cpp").describe(directory, SEEING).why_no_images
    pipeline, _ = load_stages(file, 2, (), SEEING)
    assert not pipeline.infos[0].capabilities.takes_images
    assert len(pipeline.generate([1, 2, 3], 2)) == 2
