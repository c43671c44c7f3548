"""The hatchling build hook, which adds compiled modules to the wheel if `CACHEGRID_ACCELERATE=1`.

Without that variable, and for editable installs, the build needs no compiler, and the wheel works on every
Python and platform.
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

from cache.accelerator import FOLDER
from cache.compiling import REQUIREMENTS, compile_sources


class Accelerate(BuildHookInterface[BuilderConfig]):
    """Compiles into a temporary folder and adds the resulting files to the wheel."""

    def dependencies(self) -> list[str]:
        """Return the additional build requirements."""
        return list(REQUIREMENTS) if self._is_asked() else []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:  # Any: hatchling's
        """Compile the modules, and tag the wheel for this Python and platform only."""
        if version != "standard" or not self._is_asked():
            return
        self._folder = tempfile.TemporaryDirectory(prefix="accelerate-")
        for path in compile_sources(Path(self._folder.name)):
            build_data["force_include"][str(path)] = f"cache/{FOLDER}/{path.name}"
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary folder."""
        if "_folder" in self.__dict__:
            self._folder.cleanup()

    def _is_asked(self) -> bool:
        return os.environ.get("CACHEGRID_ACCELERATE", "") not in ("", "0")
