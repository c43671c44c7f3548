# https://taskfile.dev. Without go-task: `./task <name>` installs everything first and runs the same tasks.
version: "3"

silent: true

vars:
  # Use the environment of ./task if it exists, or else the python3 on PATH.
  PYTHON:
    sh: if [ -x "{{.ROOT_DIR}}/.venv/bin/python" ]; then echo "{{.ROOT_DIR}}/.venv/bin/python"; else command -v python3 || echo python3; fi
  SEEDS: '{{.SEEDS | default "300"}}'
  JOBS: '{{.JOBS | default "2"}}'
  # SHARE=10 cuts the costly tests into ten slices, and SLICE=0 to 9 says which one runs; see tests/conftest.py.
  PYTEST: '{{.PYTHON}} -m pytest -q --dist worksteal --durations 10 --slice={{.SLICE | default 0}}'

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
    desc: Format, and fix what the linter can fix
    cmds:
      - "{{.PYTHON}} -m ruff check --fix ."
      - "{{.PYTHON}} -m ruff format ."

  test:
    desc: The checks and the quick tests, with a slice of the costly ones (two minutes)
    deps: [check, quick-tests]

  quick-tests:
    internal: true
    env: {HYPOTHESIS_EXAMPLES: 25}
    # One worker more than cores, because the tests wait for sockets and processes a quarter of the time.
    cmds: ["{{.PYTEST}} -m 'not slow' --share={{.SHARE | default 10}} -n {{add .JOBS 1}} {{.CLI_ARGS}}"]

  test-cluster:
    desc: Whole clusters, simulated and as real processes - formation, replication, crashes, leaves, joins; arguments after -- go to pytest
    cmds: ["{{.PYTEST}} tests/integration/cluster --share={{.SHARE | default 1}} -n {{add .JOBS 1}} {{.CLI_ARGS}}"]

  test-install:
    desc: The README's examples and the command in fresh environments, from a wheel and from a git URL
    cmds: ["{{.PYTEST}} tests/integration/deploy/test_install.py {{.CLI_ARGS}}"]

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
    cmds: ["{{.PYTEST}} --share={{.SHARE | default 1}} -n {{mul .JOBS 2}} {{.CLI_ARGS}}"]

  campaigns:
    internal: true
    # These need no real time. At the lowest priority, they use the cores while the tests wait.
    cmds: ["nice -n 19 {{.TASK_EXE}} --taskfile {{.ROOT_DIR}}/Taskfile.yml sim small-worlds SHARE={{.WORLD_SHARE | default 40}} SEEDS={{.SEEDS}} JOBS={{.JOBS}}"]

  sim:
    desc: Maps, Raft, consistent structures and jobs under random faults in virtual time (SEEDS=300)
    vars:
      CAMPAIGN: "{{.PYTHON}} -m tests.support.simulations.campaign --jobs {{.JOBS}}"
      WORK: "{{.PYTHON}} -m tests.support.simulations.work"
    cmds:
      - "{{.CAMPAIGN}} --seeds {{.SEEDS}}"
      - "{{.CAMPAIGN}} --load raft --seeds {{.SEEDS}}"
      - "{{.CAMPAIGN}} --load consistent --seeds {{div .SEEDS 10 | max 1}}"
      - "{{.WORK}} --first 1 --seeds {{div .SEEDS 10 | max 1}}"
      - "{{.WORK}} --cluster --first 2 --seeds {{div .SEEDS 100 | max 1}}"
      - "{{.WORK}} --hosts --first 2 --seeds {{div .SEEDS 100 | max 1}}"

  small-worlds:
    desc: Up to three faults at every step of two or three members, about 20 processor minutes (SHARE=40 - every 40th only); arguments after --
    cmds: ["{{.PYTHON}} -m tests.support.simulations.small_worlds --jobs {{.JOBS}} --share {{.SHARE | default 1}} {{.CLI_ARGS}}"]

  mutants:
    desc: Remove one safeguard at a time and check that a test fails (SHARE=6 - every sixth only)
    cmds: ["{{.PYTHON}} -m tests.support.mutations.run --jobs {{.JOBS}} --share {{.SHARE | default 1}} {{.CLI_ARGS}}"]

  fuzz:
    desc: Hostile bytes for every decoder and state machine (INPUTS=1000000)
    cmds: ['{{.PYTHON}} -m tests.support.fuzz.run --inputs {{.INPUTS | default "1000000"}} {{.CLI_ARGS}}']

  soak:
    desc: Steady load on real processes while memory, files and tasks are watched (SOAK_SECONDS=1800)
    cmds: ['{{.PYTHON}} -m benchmarks.soak --seconds {{.SOAK_SECONDS | default "1800"}} {{.CLI_ARGS}}']

  bench:
    desc: Each feature beside its fastest peer (seven minutes); after --, --only REGEX and --quick run a few rows, and --write updates the manual
    cmds: ["{{.PYTHON}} -m benchmarks {{.CLI_ARGS}}"]

  docs:
    desc: Build the searchable documentation with its API reference (serve it with python -m http.server -d site -b 127.0.0.1); a dead link fails it
    cmds:
      - '"{{.PYTHON}}" -m pip install -qq --group docs'
      - '"{{.PYTHON}}" -m mkdocs build {{.CLI_ARGS}}'
