"""Runs the fault campaign from a shell."""

import sys

from tests.simulations.campaign.run import main

if __name__ == "__main__":
    sys.exit(main())
