"""Fetches, preprocesses and encodes the images that a head's scheduler asks for.

A request arrives with its images already replaced by placeholder tokens. The files stay at the
ingress, the node that the client talks to. The tokenizer process turns a file into the encoder's
inputs, and the first stage's executor encodes them and keeps the result.

An agent sends the same screenshots with every turn, and encoding one can take longer than many
steps. So a request carries each image's digest, which is part of the prefix cache's key. As in
vLLM, an image is fetched and encoded only if neither the prefix cache nor the cache of encodings
covers it. Other requests go on meanwhile, and a bad image ends only its own request.
"""

from collections.abc import Callable

from pxd.chat.tokenization.tokenizer_process import TokenizerStopped
from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.models.errors import ModelError
from pxd.models.image_inputs import ImageInputs
from pxd.p2p.network import NetworkError
from pxd.planning.cost.vision import MIN_CACHE_BYTES
from pxd.scheduler.image_cache import ImageJob
from pxd.serving.pipeline.image_files import fetch_image
from pxd.serving.pipeline.stage_host import StageHost
from pxd.wire import Failure, FailureCode


class ImageFailed(Exception):
    """An image could not be encoded. Its request ends with `failure`."""

    def __init__(self, code: FailureCode, reason: str) -> None:
        super().__init__(reason)
        self.failure = Failure.from_detail(code, reason)


class ImageRunner:
    """Encodes the images of one pipeline. Calls `on_encoded` whenever the vision encoder has
    run."""

    def __init__(
        self,
        model: ModelPlan,
        pipeline: PipelinePlan,
        stages: StageHost,
        on_encoded: Callable[[], None],
    ) -> None:
        self._model = model.name
        self._pipeline = pipeline
        self._stages = stages
        self._on_encoded = on_encoded
        vision = model.cost.vision if model.cost else None
        self.cache_bytes = vision.cache_bytes if vision else MIN_CACHE_BYTES
        """The memory that the plan has for recent encodings."""

    @property
    def machine(self) -> str:
        """The name of the machine whose engine runs the encoder."""
        return self._stages.settings.name

    async def encode(self, job: ImageJob, ingress: str, attempt_id: str, tenant: str) -> int:
        """Encode an image at the first stage, and return the size of the result in bytes.

        The file is fetched from `ingress`. Raises `ImageFailed`.
        """
        name = f"image {job.index + 1}"
        node_name = self.machine
        try:
            executor = self._stages.executor(self._pipeline.id, self._pipeline.stages[0].device)
            if executor is None:
                raise ImageFailed("not-ready", f"{node_name} has no layers loaded")
            # No variable holds the inputs, which may be large, while the encoder runs.
            result = await executor.encode_image(
                job.key,
                await self._fetch_and_preprocess(job, name, ingress, attempt_id, tenant),
                job.keep,
            )
        except NetworkError as error:
            raise ImageFailed("unreachable", f"{node_name} cannot fetch {name}: {error}") from error
        except TokenizerStopped as error:
            raise ImageFailed("not-ready", f"{node_name} cannot read {name}: {error}") from error
        except ExecutorDied as error:
            raise ImageFailed("executor-died", f"{node_name}: its engine died: {error}") from error
        except (ExecutorError, ModelError) as error:
            raise ImageFailed(
                "image-failed", f"{node_name} cannot encode {name}: {error}"
            ) from error
        if not result.reused:
            self._on_encoded()
        return result.nbytes

    async def _fetch_and_preprocess(
        self, job: ImageJob, name: str, ingress: str, attempt_id: str, tenant: str
    ) -> ImageInputs:
        span = job.request.images[job.index]
        tokenizer = await self._stages.tokenizers.tokenizer(self._model)
        file = await fetch_image(self._stages.network, ingress, attempt_id, span.digest)
        try:
            inputs = await tokenizer.preprocess_image(file, tenant=tenant)
        except TokenizerStopped:
            raise  # Unlike the errors below, this is not the image's fault.
        except ModelError as error:
            raise ImageFailed("invalid-image", f"{name}: {error}") from error
        if inputs.tokens != tuple(job.request.tokens[span.start : span.end]):
            ingress_name = self._stages.cluster.name_of(ingress)
            raise ModelError(
                f"its image processor produces different tokens than the one on {ingress_name}; "
                "install the same version of pxd on both"
            )
        return inputs
