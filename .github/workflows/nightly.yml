# Runs every slice of .ci/soak in a job of its own. The jobs share one release build, and one of the previous release.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: swift:6.3.1-bookworm
    outputs:
      slices: ${{ steps.list.outputs.slices }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Build this commit and the previous release
        run: |
          source .ci/tools
          install_required_tools
          swift build -c release
          mkdir programs
          cp .build/release/hypha .build/release/simulate programs
          PYTHONPATH=Tests/EndToEnd .venv/bin/python -c '
          import shutil; from support import releases; shutil.copy(releases.previous_binary(), "programs/hypha-previous")'
      - id: list
        run: echo "slices=$(.ci/soak --list | jq -cnR '[inputs]')" >>"$GITHUB_OUTPUT"
      - uses: actions/upload-artifact@v6
        with:
          name: programs
          path: programs/
          retention-days: 3

  soak:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        slice: ${{ fromJSON(needs.build.outputs.slices) }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ startsWith(matrix.slice, 'endurance') && 180 || 90 }}
    container:
      image: swift:6.3.1-bookworm
      # The tests create namespaces, and need a first process that reaps orphans.
      options: --privileged --init --shm-size 2g
    env:
      SLICE: ${{ matrix.slice }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/download-artifact@v7
        with: {name: programs, path: .build-programs}
      - run: |
          chmod +x .build-programs/*
          HYPHA_BIN="$PWD/.build-programs/hypha" HYPHA_PREVIOUS_BIN="$PWD/.build-programs/hypha-previous" .ci/soak "$SLICE"
      - name: Show the new rows of the mutants' page
        if: always() && startsWith(matrix.slice, 'mutants')
        run: git diff docs/internals/mutants.md
