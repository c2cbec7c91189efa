"""A release that lacks a method is named together with the minimum."""

import pytest

from everstep.errors import ConfigError
from everstep.integrations.huggingface import prepare
from tests.integrations.huggingface.tiny_trainer import make_trainer

pytestmark = pytest.mark.extra
transformers = pytest.importorskip("transformers")


def test_a_missing_method_is_laid_to_the_library_and_not_to_the_scripts_subclass(tmp_path):
    trainer = make_trainer(tmp_path)
    members = {"__module__": "__main__", "get_batch_samples": None}
    trainer.__class__ = type("Mine", (transformers.Trainer,), members)
    with pytest.raises(ConfigError, match=r"^transformers \S+ has no Mine.get_batch_s.* 4\.57 or"):
        prepare(trainer)
