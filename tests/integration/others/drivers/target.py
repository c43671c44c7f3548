"""The server that a driver tests. A driver connects another project's tests to a backend."""

import os
import sys
from unittest.mock import MagicMock

URL = os.environ["BACKEND_URL"]
IS_REDIS = URL.startswith("redis:")

# The suites import these plugins for fixtures that the drivers replace.
for name in ("xprocess", "pytest_mock", "pytest_lazy_fixtures"):
    sys.modules[name] = MagicMock()
