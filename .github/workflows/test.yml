name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_INCREMENTAL: "0"

jobs:
  quick:
    name: Lints and default tests
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: &container
      # The image pins the Rust version. Tests need privileges to create network namespaces and load BPF programs.
      image: rust:1.100.1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - &micromamba
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - &components
        run: rustup component add rustfmt clippy
      - &user-namespaces
        name: Allow user namespaces, for the tests of labs without root
        run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - run: git config --global --add safe.directory '*'
      - run: .ci/run

  full:
    name: All tests
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container: *container
    steps:
      - uses: actions/checkout@v4
        with:
          # Fetches the whole history, because the upgrade tests build earlier commits.
          fetch-depth: 0
      - *micromamba
      - *components
      - *user-namespaces
      - run: git config --global --add safe.directory '*'
      - run: cargo xtask test --all
