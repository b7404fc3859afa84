# Runs the slow tests too, with all planted bugs and releases, so that they cannot fail unnoticed until the next release.
name: all tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: all-tests-${{ github.ref }}

jobs:
  all-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container: # as in tests.yml
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the compatibility tests build the previous release
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # With CI=true, a skipped test is a failure. Some need MySQL 8 or a newer etcd, which this image lacks.
      - run: CI=false ./tests/run --all
      # The suites repeat the same seeds. These are new in each run, and a failure names its seed.
      - if: ${{ !cancelled() }}
        run: .venv/bin/python -m tests.workflow_simulator --seeds "${GITHUB_RUN_NUMBER}000:$((GITHUB_RUN_NUMBER + 1))000"
