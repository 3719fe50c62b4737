# Everything that can run on a hosted runner. The cluster, image and npm package tests and the
# Debian trixie packages need root on Debian, so they run only in .ci/run.
name: weekly
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  trial:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: all tests, run: THOROUGH=1 make test-all }
          - { name: newest Python, run: .ci/newest-python }
          - { name: npm packages, run: make npm }
          - { name: vulnerabilities, run: scripts/sbom --audit }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - name: Install Ubuntu packages, leave port 6379 free, and let tests mount small disks
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends age bubblewrap busybox-static haproxy \
            nftables python3-venv redis-server shellcheck strace zstd
          sudo systemctl stop redis-server haproxy
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the test tools
        run: |
          make .venv/dev.stamp {examples/bullmq,examples/testing,tests/bullmq}/node_modules/.stamp
          for tool in azurite checkov compose minio servers; do "scripts/$tool"; done
          .venv/bin/python -m tests.cluster.machine build helm
          make tiers
      - run: ${{ matrix.run }}

  # This job has not run on GitHub yet. The images are unpinned on purpose.
  latest-server:
    name: ${{ matrix.image }}
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        image: ["redis:latest", "valkey/valkey:latest"]
    services:
      server:
        image: ${{ matrix.image }}
        ports: ["6379:6379"]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: make .venv/dev.stamp examples/bullmq/node_modules/.stamp
      - run: .ci/latest-server 6379
