"""Sends prompts to a test cluster, and computes the expected answers."""

from pxd.serving.requests.generation import Generation, Message, Sampling

from .harness import FakeTokenizer, ServingNode, reference

NAMES = ("a", "b", "c")


def prompt(text: str) -> tuple[Message, ...]:
    return (Message("user", text),)


def expected(text: str, count: int, stages: int) -> str:
    tokenizer = FakeTokenizer()
    return tokenizer.add(reference(tokenizer.encode_chat(prompt(text)), count, stages))


async def ask(
    node: ServingNode, text: str, count: int | None = 20, **options: object
) -> tuple[str, str | None]:
    generation = Generation(max_tokens=count, sampling=Sampling(temperature=0), **options)
    async with await node.ingress.generate("sums", prompt(text), generation) as answer:
        pieces, finish = [], None
        async for delta in answer:
            pieces.append(delta.text)
            finish = delta.finish
        return "".join(pieces), finish
