"""Runs the fault campaign from a shell."""

import sys

from tests.support.simulations.campaign.run import main, prepare_process

if __name__ == "__main__":
    prepare_process()
    sys.exit(main())
