name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  release:
    runs-on: ubuntu-24.04
    # The packages must run on glibc 2.34, and the tests need namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /tmp
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build the earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - run: make test-release
      - run: make dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
