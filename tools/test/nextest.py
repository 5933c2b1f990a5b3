"""Runs Rust tests with cargo-nextest, and accounts for every selected test as passed, failed or skipped."""

import json
import os
import re
import subprocess
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from xml.etree import ElementTree

from report import Results

CARGO_TARGETS = ["--locked", "--workspace", "--tests"]


def skip_reasons(output: str) -> dict[str, str]:
    """Maps test names to reasons, from the output of libtest or libtest-mimic."""
    lines = re.findall(r"^test (\S+) +\.\.\. ignored(?:, (.*)| \((.*)\))$", output, re.MULTILINE)
    return {name: libtest or mimic for name, libtest, mimic in lines}


def skip_reason(program: str, name: str, environment: Mapping[str, str]) -> str:
    """nextest does not report why a test is ignored; the test program does."""
    output = subprocess.check_output([program, "--color=never", "--exact", name], env=environment, text=True)
    return skip_reasons(output).get(name, f"{name} is ignored without a reason")


def passed_tests(junit: str) -> set[str]:
    """Returns the passed tests of a JUnit report, each as `PROGRAM NAME`."""
    cases = ElementTree.fromstring(junit).iter("testcase")
    passed = (case for case in cases if not any(child.tag in ("failure", "error", "skipped") for child in case))
    return {f"{case.get('classname')} {case.get('name')}" for case in passed}


def run(filterset: str, profile: str, flags: Sequence[str], variables: Mapping[str, str], met: Collection[str] = ()) -> Results:
    """Runs the selected tests. An ignored test runs if its reason is in `met`."""
    environment = {**os.environ, **variables}
    if pattern := os.environ.get("FILTER"):
        filterset = f"({filterset}) & test(/{pattern}/)"
    common = [*CARGO_TARGETS, "--profile", profile, "--run-ignored", "all"]
    listing = subprocess.check_output(["cargo", "nextest", "list", *common, "-E", filterset, "-T", "json"], env=environment)

    expected: set[str] = set()
    skipped: list[str] = []
    filterset = f"({filterset})"
    for program, suite in json.loads(listing)["rust-suites"].items():
        tests = {name: test for name, test in suite["testcases"].items() if test["filter-match"]["status"] == "matches"}
        for name, test in tests.items():
            if test["ignored"] and (reason := skip_reason(suite["binary-path"], name, environment)) not in met:
                skipped.append(reason)
                filterset += f" - (binary_id(={program}) & test(={name}))"
            else:
                expected.add(f"{program} {name}")
    if not expected:
        return Results(skipped=skipped)

    junit = Path("target/nextest", profile, "junit.xml")
    junit.unlink(missing_ok=True)
    status = subprocess.call(["cargo", "nextest", "run", *common, "-E", filterset, *flags], env=environment)
    passed = passed_tests(junit.read_text()) & expected
    failed = sorted(expected - passed)
    if status != 0 and not failed:
        failed = [f"nextest exited with status {status}"]
    return Results(len(passed), failed, skipped)
