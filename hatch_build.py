"""The hatchling build hook, which adds the compiled core to a wheel.

Without a compiler, or with `CACHEGRID_BUILD=pure`, the result is the pure wheel. With
`CACHEGRID_BUILD=compiled` a missing compiler fails the build. An editable install compiles nothing.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.config import BuilderConfig
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

sys.path.insert(0, str(Path(__file__).resolve().parent))

from cache.errors import ConfigError
from cache.native.building import FILE_NAME, build


class CompileCore(BuildHookInterface[BuilderConfig]):
    """Compiles into a temporary folder and adds the resulting file to the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:  # Any: hatchling's
        """Compile the core, and tag the wheel for this Python and platform only."""
        wanted = os.environ.get("CACHEGRID_BUILD", "")
        if wanted not in ("", "pure", "compiled"):
            raise ConfigError(f"CACHEGRID_BUILD is {wanted!r}; use pure or compiled, or unset it")
        self._folder = tempfile.TemporaryDirectory(prefix="cachegrid-")
        if version != "standard" or wanted == "pure":
            return
        try:
            core = build(Path(self._folder.name))
        except ConfigError as error:
            if wanted == "compiled":
                raise
            self.app.display_warning(f"{error}. This wheel is pure Python.")
            return
        build_data["force_include"][str(core)] = f"cache/native/{FILE_NAME}"
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary folder."""
        self._folder.cleanup()
