name: test
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
permissions:
  contents: read
# A new commit of a pull request cancels the run of the one before.
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
jobs:
  lint:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make lint

  test:
    needs: lint
    runs-on: ubuntu-latest
    timeout-minutes: 40
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - {name: quick, parts: test gpu}
          - {name: slow-unit, parts: test-slow, tests: tests/unit}
          - {name: slow-other, parts: test-slow, tests: --ignore tests/unit}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      # For SeaweedFS and the Kubernetes API server.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.parts }}
        env:
          TESTS: ${{ matrix.tests }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: reports-${{ matrix.name }}
          path: build/reports

  # On Apple silicon: torch has no build for Intel's Macs. Most other tests need Linux themselves.
  macos:
    needs: lint
    runs-on: macos-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make install
      - run: .venv/bin/python -m pytest tests/unit/system/test_macos.py tests/integration/test_macos.py
      - run: make quickstart

  # Weekly, because the newest versions of the libraries change without a commit.
  release:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include: # the parts of `make test-release`, and schedules from new seeds
          - {target: release-marked, tests: tests/unit}
          - {target: release-cluster}
          - {target: release-marked, tests: tests/benchmarks}
          - {target: release-marked, tests: --ignore tests/unit --ignore tests/benchmarks}
          - {target: test-environments}
          - {target: lowest}
          - {target: newest}
          - {target: release-pods}
          - {target: simulate MINUTES=30}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      # For the servers and programs that tests start.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make ${{ matrix.target }}
        env:
          TESTS: ${{ matrix.tests }}
