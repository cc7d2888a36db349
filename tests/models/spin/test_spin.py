"""Check every interleaving of the core's protocol models with Spin."""

import sys
from pathlib import Path

import pytest

from instruments import need, run

HERE = Path(__file__).resolve().parent
MODELS = sorted(path.stem for path in HERE.glob("*.pml") if path.stem != "killer")


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@pytest.mark.parametrize("model", MODELS)
def test_model_holds_and_its_broken_variants_fail(model: str) -> None:
    need("spin", "cc")
    run(sys.executable, "-P", HERE / "run.py", model)


def test_every_model_and_every_broken_variant_is_run() -> None:
    """run.py must include every model and every seeded bug listed in a model's header."""
    script = (HERE / "run.py").read_text()
    for model in MODELS:
        text = (HERE / f"{model}.pml").read_text()
        listed = {
            line.split()[1][len("BREAK_") :]
            for line in text.split("*/")[0].splitlines()
            if line.strip().startswith("* BREAK_")
        }
        assert f'"{model}"' in script
        assert listed, model
        for name in listed:
            assert f'"{name}"' in script or f'"{name} ' in script, f"{model}: BREAK_{name}"
