"""Campaign loads that use features and check their documented guarantees."""

from tests.simulations.campaign.features.load import (
    CROWDS,
    NAMES,
    PIPELINES,
    ROWS,
    Features,
    draw_features,
)

__all__ = ["CROWDS", "NAMES", "PIPELINES", "ROWS", "Features", "draw_features"]
