"""The packages of mlx-vlm that pxd refuses by name, and why.

pxd runs every other package in `mlx_vlm.models` for which mlx-lm has no code. Each of those has a
row in ARCHITECTURES.md, and `scripts/check architectures mlx` fails for a package that has neither
a row nor a line here. So a new release of mlx-vlm cannot add a family unnoticed.
"""

NOT_CHAT = {
    "computes embeddings or ranks texts": (
        "bert", "colidefics3", "colqwen2_5", "embedding_gemma2", "gemma3_embedding",
        "granite_embedding_vision", "lfm2_colbert", "lfm2_embedding", "lfm2_encoder",
        "llama_bidirec", "llama_nemotron_vl_embedding", "ministral3_embedding",
        "mistral_contrastive", "modernbert", "qwen3_embedding", "qwen3_vl_embedding", "siglip",
        "xlm_roberta",
    ),
    "classifies or labels its input": (
        "clef", "d1", "d1_lfm3_omni", "d1_lfm3_vl", "d1_omni", "decider2", "gliner2_5", "laya",
        "minicpm_ocr_jev", "openai_privacy_filter", "qwen_audio_jev",
    ),
    "generates images or videos": (
        "bonsai", "ernie_image", "flux2", "flux3", "ideogram4", "llada_image", "mage_flow",
        "ming_image", "minimax_h3", "minimax_h3_image", "moss_image", "qwen_image", "z_image",
    ),
    "finds objects, depth or shapes in images": (
        "depth_pro_2", "dinov2", "falcon_perception", "idol", "locateanything", "moge3",
        "molmo_point", "pp_doclayout_v3", "rfdetr", "rt_detr_v2", "sam3", "sam3_1", "sam3d_body",
        "sam3d_objects", "sapiens2", "video_depth_anything", "yolo11",
    ),
    "transcribes or captions images": (
        "deepseekocr", "deepseekocr_2", "dots_ocr", "falcon_ocr", "florence2", "glm_ocr", "got",
        "granite_docling", "hunyuan_vl", "indic_ocr", "minicpm_ocr", "moondream2", "moondream3",
        "nemotron_parse", "nemotron_parse_v3_5", "paddleocr_vl", "paligemma", "unlimited_ocr",
        "unlimited_svg",
    ),
    "converses in speech": ("lfm3_audio", "lfm3_omni", "nemotron_voicechat"),
    "controls robots": ("smolvla",),
}  # fmt: skip
"""The packages that are not chat models, by what they do instead."""

_DIFFUSION = "it writes by diffusion, and pxd only token by token"
_INSEPARABLE = "mlx-vlm has no language model for it apart from the vision encoder"

UNSUPPORTED_CHAT = {
    "diffusion_gemma": _DIFFUSION,
    "hrm_text": "it reads its prompt with bidirectional attention, and pxd only causally",
    "llada2_moe": _DIFFUSION,
    "mllama": "mlx-vlm runs its cross-attention layers even without an image",
    "molmo3": _INSEPARABLE,
    "nemotron_labs_diffusion": _DIFFUSION,
    "phi3_v": _INSEPARABLE,
    "phi4mm": "mlx-vlm merges its adapter for images into the weights, and undoes that for text",
    "qwen3_omni_moe": "its language model is nested in a thinker, whose settings pxd cannot read",
}
"""The chat models that would load, or fail obscurely, but that pxd cannot serve correctly."""


def explain_refusal(package: str) -> str:
    """Return why pxd refuses a package of mlx-vlm; empty if it does not."""
    for purpose, packages in NOT_CHAT.items():
        if package in packages:
            return f"mlx-vlm's {package} {purpose}, and is not a chat model"
    return UNSUPPORTED_CHAT.get(package, "")
