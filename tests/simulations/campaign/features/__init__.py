"""Loads of a campaign that use features, each with the checks of what its card promises."""

from tests.simulations.campaign.features.load import (
    CROWDS,
    NAMES,
    PIPELINES,
    Features,
    draw_features,
)

__all__ = ["CROWDS", "NAMES", "PIPELINES", "Features", "draw_features"]
