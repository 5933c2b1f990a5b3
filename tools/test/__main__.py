"""Runs the stages of a test target of the Makefile, in tools/env.sh, and prints their times and results."""

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path

import report
import stages


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release-binary", type=Path, required=True)
    parser.add_argument("target")
    arguments = parser.parse_args()
    rows: list[report.Row] = []
    for name, stage in stages.targets(arguments.release_binary)[arguments.target].items():
        print(f"== {name}", flush=True)
        started = time.monotonic()
        try:
            rows.append(report.Row(name, stage(), time.monotonic() - started))
        except (subprocess.CalledProcessError, OSError) as error:
            # A build or a download failed, which the later stages would only repeat.
            results = report.Results(failed=[f"{error} Later stages did not run."])
            rows.append(report.Row(name, results, time.monotonic() - started))
            break
    text, is_success = report.summarize(rows, skips_fail=bool(os.environ.get("CI")))
    print(f"\n{text}")
    return 0 if is_success else 1


try:
    sys.exit(main())
except KeyboardInterrupt:
    sys.exit(130)
