"""The catalogue of models keeps what matters of their configurations, and nothing else."""

import pytest

from pxd.models.catalogue import CatalogueEntry, catalogue
from scripts.catalogue import essential


@pytest.mark.parametrize("known", catalogue(), ids=lambda known: known.name)
def test_of_a_configuration_only_what_matters_is_kept(known: CatalogueEntry) -> None:
    whole = {**known.config, "architectures": ["Any"], "rope_theta": 1e6, "vision_config": {}}
    assert essential(whole) == known.config
