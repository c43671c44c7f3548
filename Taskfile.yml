# https://taskfile.dev. Without go-task: `./task <name>` installs everything first and runs the same tasks.
version: "3"

silent: true

vars:
  # Use the environment of ./task if it exists, or else the python3 on PATH.
  PYTHON:
    sh: if [ -x "{{.ROOT_DIR}}/.venv/bin/python" ]; then echo "{{.ROOT_DIR}}/.venv/bin/python"; else command -v python3 || echo python3; fi
  SEEDS: '{{.SEEDS | default "300"}}'
  # The first seed of each campaign, which also chooses the share of the small worlds and of the mutants.
  SEED: '{{.SEED | default "0"}}'
  JOBS: '{{.JOBS | default "2"}}'
  PYTEST: '{{.PYTHON}} -m pytest -q --dist worksteal --durations 10'

tasks:
  default:
    desc: List the tasks
    cmds: ["{{.TASK_EXE}} --list --taskfile {{.ROOT_DIR}}/Taskfile.yml"]

  demo:
    desc: Three processes form a cluster, lose one, and add a fourth without losing data
    cmds: ["{{.PYTHON}} -m cache demo {{.CLI_ARGS}}"]

  check:
    desc: Lint, format, layers and types
    cmds:
      - "{{.PYTHON}} -m ruff check ."
      - "{{.PYTHON}} -m ruff format --check ."
      - "{{dir .PYTHON}}/lint-imports --no-logo"
      - "{{.PYTHON}} -m mypy"

  fmt:
    desc: Write the stubs of the derived classes, format, and fix what the linter can fix
    cmds:
      - "{{.PYTHON}} -m tests.support.stubs"
      - "{{.PYTHON}} -m ruff check --fix ."
      - "{{.PYTHON}} -m ruff format ."

  test:
    desc: The checks and the quick tests (two minutes)
    deps: [check, quick-tests]

  quick-tests:
    internal: true
    env: {HYPOTHESIS_EXAMPLES: 25}
    # One worker more than cores, because the tests wait for sockets and processes a quarter of the time.
    cmds: ["{{.PYTEST}} -m 'not slow' -n {{add .JOBS 1}} {{.CLI_ARGS}}"]

  test-cluster:
    desc: Whole clusters, simulated and as real processes - formation, replication, crashes, leaves, joins; arguments after -- go to pytest
    cmds: ["{{.PYTEST}} tests/integration/cluster -n {{add .JOBS 1}} {{.CLI_ARGS}}"]

  test-install:
    desc: The README's examples and the command in fresh environments, from a wheel and from a git URL
    cmds: ["{{.PYTEST}} tests/integration/deploy/test_install.py {{.CLI_ARGS}}"]

  test-windows:
    desc: The contract, kills, jobs and commands on Python for Windows, under Wine; it needs wine and micromamba
    cmds: ["{{.PYTHON}} -m tests.support.systems windows {{.CLI_ARGS}}"]

  test-without-proc:
    desc: The same tests without /proc and /dev/shm, with spawn and 256 descriptors, as on macOS
    cmds: ["{{.PYTHON}} -m tests.support.systems without-proc {{.CLI_ARGS}}"]

  test-oldest:
    desc: The backends with the oldest supported release of each framework, in a temporary environment (OLDEST_VENV=folder keeps it)
    cmds: ["{{.PYTHON}} -m tests.support.oldest {{.CLI_ARGS}}"]

  test-all:
    desc: The checks, the manual, every test, and a part of each campaign (about an hour); arguments after -- go to pytest
    cmds:
      - task: check
      - task: docs
        vars: {CLI_ARGS: ""}
      - task: tests-and-campaigns
      - task: mutants
        vars: {SHARE: "{{.MUTANT_SHARE | default 6}}", CLI_ARGS: ""}

  tests-and-campaigns:
    internal: true
    deps: [all-tests, campaigns]

  all-tests:
    internal: true
    # The slow tests wait for processes and timers half of the time.
    cmds: ["{{.PYTEST}} -n {{mul .JOBS 2}} {{.CLI_ARGS}}"]

  campaigns:
    internal: true
    # These need no real time. At the lowest priority, they use the cores while the tests wait.
    cmds: ["nice -n 19 {{.TASK_EXE}} --taskfile {{.ROOT_DIR}}/Taskfile.yml sim small-worlds SHARE={{.WORLD_SHARE | default 13}} SEED={{.SEED}} SEEDS={{.SEEDS}} JOBS={{.JOBS}}"]

  sim:
    desc: Maps, Raft, consistent structures and jobs under random faults in virtual time (SEEDS=300, from SEED=0 on)
    vars:
      CAMPAIGN: "{{.PYTHON}} -m tests.support.simulations.campaign --jobs {{.JOBS}} --first {{.SEED}}"
      WORK: "{{.PYTHON}} -m tests.support.simulations.work"
    cmds:
      - "{{.CAMPAIGN}} --seeds {{.SEEDS}}"
      - "{{.CAMPAIGN}} --load raft --seeds {{.SEEDS}}"
      - "{{.CAMPAIGN}} --load consistent --seeds {{div .SEEDS 10 | max 1}}"
      - "{{.WORK}} --first {{add .SEED 1}} --seeds {{div .SEEDS 10 | max 1}}"
      - "{{.WORK}} --cluster --first {{add .SEED 2}} --seeds {{div .SEEDS 100 | max 1}}"
      - "{{.WORK}} --hosts --first {{add .SEED 2}} --seeds {{div .SEEDS 100 | max 1}}"

  small-worlds:
    desc: A few faults at every step of two to five members, under 15 processor minutes (SHARE=13 - every 13th only); arguments after --
    cmds: ["{{.PYTHON}} -m tests.support.simulations.small_worlds --jobs {{.JOBS}} --share {{.SHARE | default 1}} --seed {{.SEED}} {{.CLI_ARGS}}"]

  mutants:
    desc: Remove one safeguard at a time and check that a test fails (SHARE=6 - every sixth only)
    cmds: ["{{.PYTHON}} -m tests.support.mutations.run --jobs {{.JOBS}} --share {{.SHARE | default 1}} --seed {{.SEED}} {{.CLI_ARGS}}"]

  fuzz:
    desc: Hostile bytes for every decoder and state machine (INPUTS=1000000)
    cmds: ['{{.PYTHON}} -m tests.support.fuzz.run --inputs {{.INPUTS | default "1000000"}} {{.CLI_ARGS}}']

  soak:
    desc: Steady load on real processes while memory, files and tasks are watched (SOAK_SECONDS=1800)
    cmds: ['{{.PYTHON}} -m benchmarks.soak --seconds {{.SOAK_SECONDS | default "1800"}} {{.CLI_ARGS}}']

  bench:
    desc: Each feature beside its fastest peer (twelve minutes); after --, --only REGEX and --quick run a few rows, and --write updates the manual
    cmds: ["{{.PYTHON}} -m benchmarks {{.CLI_ARGS}}"]

  docs:
    desc: Build the searchable documentation with its API reference (serve it with python -m http.server -d site -b 127.0.0.1); a dead link fails it
    cmds:
      - '"{{.PYTHON}}" -m pip install -qq --group docs'
      - '"{{.PYTHON}}" -m mkdocs build {{.CLI_ARGS}}'
