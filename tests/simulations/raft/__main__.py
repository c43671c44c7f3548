"""`python -m tests.simulations.raft`: the Raft campaign."""

import sys

from tests.simulations.raft.campaign import main

if __name__ == "__main__":
    sys.exit(main())
