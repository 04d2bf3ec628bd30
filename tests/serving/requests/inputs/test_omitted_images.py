"""An image that cannot reach the model is an error only if a person has just sent it."""

from typing import Any

import pytest
from msgspec.structs import replace

from pxd.admin.status.view import model_views
from pxd.chat.conversation import Message, MessageImage
from pxd.chat.images.image_cache import ImagesRefused
from pxd.chat.tokenization.tokenizer_process import EncodedPrompt
from pxd.cluster.causes import Cause
from pxd.cluster.plans import ModelPlan
from pxd.cluster.reports import VISION_ENCODER, FastPath
from pxd.executors.protocol import LoadSpec, StageInfo
from pxd.serving.requests.generation import Generation, InvalidRequest
from pxd.serving.requests.inputs.omitted_images import (
    list_images,
    list_new_images,
    omit_images,
    omit_oldest_images,
)
from pxd.wire import MAX_IMAGES
from tests.scheduler.configs import with_capabilities
from tests.serving.harness import InThisProcess
from tests.serving.requests.http_harness import DemoModels, ScriptedExecutor, demo, serving


def chat_of(roles: str) -> tuple[Message, ...]:
    """A role with a star has an image."""
    return tuple(
        Message(role.rstrip("*"), "", images=(MessageImage(b"", 0, str(at)),) * role.endswith("*"))
        for at, role in enumerate(roles.split())
    )


@pytest.mark.parametrize(
    ("roles", "is_new"),
    [
        ("user*", True),
        ("user assistant tool assistant user*", True),
        ("user* system", True),
        ("user* assistant", True),
        ("system* user", True),
        ("user* user", False),
        ("user* assistant user", False),
        ("user* assistant tool", False),
        ("user assistant tool*", False),
        ("user assistant tool* user", False),
        ("user assistant tool user*", False),
        ("system* user assistant user", False),
    ],
)
def test_list_new_images_excludes_earlier_turns_and_tool_results(roles: str, is_new: bool) -> None:
    assert bool(list_new_images(chat_of(roles))) == is_new


def test_omit_images_inserts_note_lines_and_shifts_remaining_offsets() -> None:
    images = tuple(
        MessageImage(b"", at, name) for name, at in zip("wxyz", (1, 2, 3, 3), strict=True)
    )
    [message] = omit_images((Message("tool", "abc", images=images),), dict.fromkeys("wyz", "no"))
    note = "[Attachment omitted: no]"
    assert message.content == f"a\n{note}\nbc\n{note}\n{note}"
    assert [message.content[image.offset] for image in message.images] == ["c"]


def test_omit_oldest_images_enforces_max_images_with_stable_prefix() -> None:
    full, over, more = (chat_of("tool* " * (MAX_IMAGES + extra)) for extra in (0, 1, 9))
    assert omit_oldest_images(full) == full
    left = omit_oldest_images(over)
    assert len(list_images(left)) <= MAX_IMAGES
    assert "omitted" in left[0].content
    assert left[-1].images
    assert omit_oldest_images(more)[: len(over)] == left
    with pytest.raises(InvalidRequest, match="send fewer"):
        omit_oldest_images((Message("user", "", images=tuple(list_images(over))),))


class Refusing(InThisProcess):
    """Refuses one image at a time."""

    async def encode(self, prompt: Any, *more: Any, **options: Any) -> EncodedPrompt:
        if images := list_images(prompt):
            raise ImagesRefused({images[0].field: "it is damaged"})
        return await super().encode(prompt, *more, **options)


@pytest.mark.parametrize(
    ("why", "takes_images", "refusal", "note"),
    [
        ("it is blind", True, "it is blind", "this model cannot see images"),
        ("", False, "cannot load its vision encoder .it lacks x", "this model cannot see images"),
        ("", True, "it is damaged", "it is damaged"),
    ],
)
async def test_ingress_rejects_unusable_images_if_new_and_omits_them_if_old(
    monkeypatch: pytest.MonkeyPatch, why: str, takes_images: bool, refusal: str, note: str
) -> None:
    async def tokenizer(*_: object) -> InThisProcess:
        return Refusing(demo())

    class Executor(ScriptedExecutor):
        async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
            info = with_capabilities(await super().load(spec, progress), takes_images=takes_images)
            return replace(info, fast_paths=(FastPath(VISION_ENCODER, "it lacks x"),))

    monkeypatch.setattr(DemoModels, "tokenizer", tokenizer)
    monkeypatch.setattr(
        "tests.serving.harness.ModelPlan",
        lambda **f: ModelPlan(
            **f | {"why_no_images": Cause("vision-refused", detail=why) if why else None}
        ),
    )
    async with serving("ok", executor=Executor) as client:
        ingress = client.node.ingress
        [listed] = model_views(ingress.cluster.plan, ingress.cluster.members)
        assert ("vision" in listed.capabilities) == (takes_images and not why)
        assert bool(listed.why_no_images) == ("vision" not in listed.capabilities)
        with pytest.raises(InvalidRequest, match=refusal):
            await ingress.count_tokens(None, chat_of("user*"), Generation())
        old = chat_of("user* assistant user* assistant user")
        async with await ingress.generate(None, old, Generation()) as stream:
            assert stream.prompt.count(f"[Attachment omitted: {note}]") == 2
            assert stream.prompt_tokens == await ingress.count_tokens(None, old, Generation())
