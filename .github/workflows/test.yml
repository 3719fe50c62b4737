# Lint, the documentation site and `make test`, for every change. weekly.yml runs the rest.
name: test
on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - name: Install Redis, and keep port 6379 free for the documentation examples
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends python3-venv redis-server
          sudo systemctl stop redis-server
      - run: make lint
      - run: make site
      - run: make test

  # This job has not run on GitHub yet, and the tests have never run on a Mac.
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: make test
