name: Test
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target: [test, test-more, lint]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # The cluster tests need root, and root needs the runner's Rust toolchain.
      - run: sudo --preserve-env env "PATH=$PATH" make ${{ matrix.target }}
