name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.14", debian: bookworm }
          - { python: "3.15", debian: trixie } # orjson's wheels for it need this glibc
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    # As root on Debian, setup.sh installs the programs that the tests need.
    container:
      image: python:${{ matrix.python }}-${{ matrix.debian }}
      # Tests create network namespaces, and wait for the processes that they orphan to disappear.
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: .ci/run
        env:
          PYTHON: python${{ matrix.python }}
