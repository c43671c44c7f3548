# https://taskfile.dev. Without go-task: `./task <name>` installs everything first and runs the same tasks.
version: "3"

silent: true

vars:
  # Use the environment of ./task if it exists, or else the python3 on PATH.
  PYTHON:
    sh: if [ -x "{{.ROOT_DIR}}/.venv/bin/python" ]; then echo "{{.ROOT_DIR}}/.venv/bin/python"; else command -v python3 || echo python3; fi
  SEEDS: '{{.SEEDS | default "300"}}'
  JOBS: '{{.JOBS | default "2"}}'
  # TEST_SHARE=6 runs one in six of the tests of members, and SLICE=0 to 5 says which; see tests/conftest.py.
  SLICE: '{{.SLICE | default "0"}}'

tasks:
  default:
    desc: List the tasks
    cmds: ["{{.TASK_EXE}} --list --taskfile {{.ROOT_DIR}}/Taskfile.yml"]

  setup:
    desc: Create .venv with the package and all tools (./task does this automatically)
    cmds: ["./task --version >/dev/null"]
    status: ['[ -n "${CACHEGRID_READY:-}" ]']

  check:
    desc: Lint, format check, types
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
    desc: The quick suite - checks and short tests, with a slice of the tests of members and of the campaigns
    # The two run in parallel, so that no core is idle while mypy runs or a test waits for a socket.
    deps: [short-tests, checks-and-campaigns]

  short-tests:
    internal: true
    # One worker more than cores, because the tests wait for sockets and processes a quarter of the time.
    cmds: ["{{.PYTHON}} -m pytest -q -m 'not slow' --ignore tests/integration/others --share={{.TEST_SHARE | default 10}} --slice={{.SLICE}} -n {{add .JOBS 1}} --dist worksteal --durations 10"]

  checks-and-campaigns:
    internal: true
    cmds:
      - task: check
      - "{{.PYTHON}} -m tests.support.simulations.campaign --seeds 8 --first 1000"
      - task: small-worlds
        vars: {SHARE: 300, JOBS: 1}

  test-all:
    desc: The full suite - checks, documentation, unit tests, campaigns, clusters (over half an hour); ONLY=slow leaves out the tests of the quick suite
    cmds:
      - task: check
      - task: docs
      - task: suites-and-campaigns

  suites-and-campaigns:
    internal: true
    deps: [suites, campaigns]

  # These need no real time. At the lowest priority, they use the cores while the suites wait for processes.
  campaigns:
    internal: true
    cmds:
      - nice -n 19 {{.TASK_EXE}} --taskfile {{.ROOT_DIR}}/Taskfile.yml sim sim-raft small-worlds SHARE={{.WORLD_SHARE | default 40}} SEEDS={{.SEEDS}} JOBS={{.JOBS}}
      - nice -n 19 {{.TASK_EXE}} --taskfile {{.ROOT_DIR}}/Taskfile.yml sim-work SEEDS={{.WORK_SEEDS | default .SEEDS}}

  suites:
    internal: true
    cmds:
      - task: test-unit
      - task: test-host
      - task: test-hosts
      - task: test-cluster
      - task: test-structures
      - task: test-consensus
      - task: test-durable
      - task: test-faults
      - task: test-servers
      - task: test-wheel
      - task: test-deploy
      - task: test-others
      - task: mutants
        vars: {SHARE: '{{.MUTANT_SHARE | default 6}}'}

  test-unit:
    desc: Unit tests and the examples of the documentation; arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/unit tests/integration/releases tests/integration/docs -m '{{.ONLY}}' --share={{.TEST_SHARE | default 1}} --slice={{.SLICE}} -n {{.JOBS}} --dist worksteal {{.CLI_ARGS}}"]

  test-host:
    desc: The store of one host under real processes and servers - kills, reloads, forks, bad input; arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/host -m '{{.ONLY}}' -n {{.JOBS}} --dist worksteal {{.CLI_ARGS}}"]

  test-hosts:
    desc: Several hosts under real processes and servers - their members, reloads, faults; arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/hosts -m '{{.ONLY}}' -n {{add .JOBS 1}} --dist worksteal {{.CLI_ARGS}}"]

  test-cluster:
    desc: Whole clusters, simulated and over real processes - formation, replication, crashes, leaves, joins; arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/cluster -m '{{.ONLY}}' --share={{.TEST_SHARE | default 1}} --slice={{.SLICE}} -n {{.JOBS}} --dist worksteal {{.CLI_ARGS}}"]

  test-structures:
    desc: Features built on distributed maps - locks, queries, topics, events, stores, clients; arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/contract tests/integration/campaigns -m '{{.ONLY}}' --share={{.TEST_SHARE | default 1}} --slice={{.SLICE}} -n {{.JOBS}} --dist worksteal {{.CLI_ARGS}}"]

  test-consensus:
    desc: Raft groups on whole nodes - creation, elections, splits, restarts; arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/consensus -m '{{.ONLY}}' --share={{.TEST_SHARE | default 1}} --slice={{.SLICE}} -n {{.JOBS}} --dist worksteal {{.CLI_ARGS}}"]

  test-durable:
    desc: Tasks, workflows and entities over real processes; arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/durable -m '{{.ONLY}}' -n {{.JOBS}} --dist worksteal {{.CLI_ARGS}}"]

  sim-work:
    desc: Tasks, workflows and entities under random faults in virtual time (SEEDS=300)
    cmds:
      - "{{.PYTHON}} -m tests.support.simulations.work --first 1 --seeds {{div (int .SEEDS) 10}}"
      - "{{.PYTHON}} -m tests.support.simulations.work --cluster --first 2 --seeds {{div (int .SEEDS) 100}}"
      - "{{.PYTHON}} -m tests.support.simulations.work --hosts --first 2 --seeds {{div (int .SEEDS) 100}}"

  test-task-cluster:
    desc: Twenty scenarios of a task cluster in virtual time (CACHE_SEED=n varies them); arguments after -- go to pytest
    cmds:
      - "{{.PYTHON}} -m pytest tests/unit/durable/test_task_cluster.py -v {{.CLI_ARGS}}"

  test-faults:
    desc: Short fault campaigns, a crash at every step, membership at scale; arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/faults -m '{{.ONLY}}' --share={{.TEST_SHARE | default 1}} --slice={{.SLICE}} -n {{.JOBS}} --dist worksteal {{.CLI_ARGS}}"]

  test-servers:
    desc: Tests against servers and clients of other projects (Redis, etcd, Node.js, uvicorn); arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/discovery tests/integration/monitoring tests/integration/redis_backend tests/integration/redis_port -m '{{.ONLY}}' --share={{.TEST_SHARE | default 1}} --slice={{.SLICE}} -n {{.JOBS}} --dist worksteal {{.CLI_ARGS}}"]

  test-deploy:
    desc: A reload, three hosts and examples/deploy as local processes, from a wheel in a fresh environment; arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/deploy {{.CLI_ARGS}}"]

  test-others:
    desc: The test suites of other projects against our backends and the Redis port (downloads their sources); arguments after -- go to pytest
    cmds: ["{{.PYTHON}} -m pytest tests/integration/others -raP --timeout 600 -n {{.JOBS}} --dist worksteal {{.CLI_ARGS}}"]

  test-oldest:
    desc: The backends with the oldest supported release of each framework, in a temporary environment (OLDEST_VENV=folder keeps it)
    cmds: ["{{.PYTHON}} -m tests.support.oldest {{.CLI_ARGS}}"]

  sim:
    desc: Random clusters under faults in virtual time (SEEDS=300); a failing seed is shrunk to a file that replays it
    cmds:
      - "{{.PYTHON}} -m tests.support.simulations.campaign --seeds {{.SEEDS}} --jobs {{.JOBS}}"
      - "{{.PYTHON}} -m tests.support.simulations.campaign --load consistent --seeds {{div (int .SEEDS) 10}} --jobs {{.JOBS}}"

  sim-raft:
    desc: Random Raft groups under faults in virtual time (SEEDS=300; 10000 before a release)
    cmds: ["{{.PYTHON}} -m tests.support.simulations.campaign --load raft --seeds {{.SEEDS}} --jobs {{.JOBS}}"]

  small-worlds:
    desc: Up to three faults at every step of two or three members, about 20 processor minutes (SHARE=40 - every 40th only); arguments after --
    cmds: ['{{.PYTHON}} -m tests.support.simulations.small_worlds --jobs {{.JOBS}} --share {{.SHARE | default "1"}} {{.CLI_ARGS}}']

  walk:
    desc: Count the files and functions that a get, a set and a Raft commit pass; arguments after --
    cmds: ["{{.PYTHON}} -m tests.support.walk {{.CLI_ARGS}}"]

  mutants:
    desc: Remove one safeguard at a time and check that a test fails (SHARE=6 - every sixth only)
    cmds: ['{{.PYTHON}} -m tests.support.mutations.run --jobs {{.JOBS}} --share {{.SHARE | default "1"}} {{.CLI_ARGS}}']

  fuzz:
    desc: Hostile bytes for every decoder and state machine (INPUTS=1000000)
    cmds: ['{{.PYTHON}} -m tests.support.fuzz.run --inputs {{.INPUTS | default "1000000"}} {{.CLI_ARGS}}']

  soak:
    desc: Steady load on real processes while memory, files and tasks are watched (SOAK_SECONDS=1800)
    cmds: ['{{.PYTHON}} benchmarks/soak.py --seconds {{.SOAK_SECONDS | default "1800"}} {{.CLI_ARGS}}']

  bench:
    desc: Each feature beside its fastest peer (eight minutes); after --, --only REGEX and --quick run a few rows, and --write updates the manual
    cmds: ["{{.PYTHON}} -m benchmarks {{.CLI_ARGS}}"]

  bench-setup:
    internal: true
    cmds: ['"{{.PYTHON}}" -m pip install -qq --group bench --group bench-local']

  bench-host:
    desc: The store of one host against redis-py
    deps: [bench-setup]
    cmds: ["{{.PYTHON}} benchmarks/bench_host.py {{.CLI_ARGS}}"]

  bench-cluster:
    desc: A cluster against redis-py, a kill of a member, and reads during a join (under three minutes); arguments after --
    deps: [bench-setup]
    cmds: ["{{.PYTHON}} benchmarks/bench_cluster.py {{.CLI_ARGS}}"]

  bench-flight:
    desc: Check that a key is loaded once when many processes request it
    cmds: ["{{.PYTHON}} benchmarks/bench_flight.py {{.CLI_ARGS}}"]

  bench-tasks:
    desc: The bars of jobs, beside huey, Celery and DBOS; arguments after --
    # These libraries pin other versions than the tests need, so they get their own environment.
    cmds:
      - '"{{.PYTHON}}" -m venv .venv-tasks'
      - '"{{.PYTHON}}" -m pip --python .venv-tasks install -qq --editable . --group bench-tasks'
      - ".venv-tasks/bin/python benchmarks/bench_task_bars.py {{.CLI_ARGS}}"

  bench-raft:
    desc: Consensus against etcd
    deps: [bench-setup]
    cmds: ["{{.PYTHON}} benchmarks/bench_raft.py {{.CLI_ARGS}}"]

  bench-membership:
    desc: The failure detector with up to 1,000 members in virtual time (ten minutes and more; --quick after --)
    deps: [bench-setup]
    cmds: ["{{.PYTHON}} benchmarks/bench_membership.py {{.CLI_ARGS}}"]

  bench-processes:
    desc: Fifty member processes on this machine, a tenth of them killed
    cmds: ["{{.PYTHON}} benchmarks/bench_processes.py {{.CLI_ARGS}}"]

  test-wheel:
    desc: Build the source distribution and its wheel, install that into a fresh environment, and run tests there; arguments after -- go to pytest instead
    cmds: ["{{.PYTHON}} -m tests.support.wheel {{.CLI_ARGS}}"]

  docs:
    desc: Build the searchable documentation with its API reference (serve it with python -m http.server -d site -b 127.0.0.1); a dead link fails it
    cmds:
      - '"{{.PYTHON}}" -m pip install -qq --group docs'
      - '"{{.PYTHON}}" -m mkdocs build {{.CLI_ARGS}}'

  demo:
    desc: Three processes form a cluster, lose one, and add a fourth without losing data
    cmds: ["{{.PYTHON}} -m cache demo {{.CLI_ARGS}}"]

  example-entities:
    desc: Serve the entity application of examples/entities (LISTEN_ADDR=127.0.0.1:8080); arguments after --
    env:
      LISTEN_ADDR: '{{.LISTEN_ADDR | default "127.0.0.1:8080"}}'
    cmds: ["{{.PYTHON}} -m examples.entities {{.CLI_ARGS}}"]
