"""Tests that a skipped or failed test never counts as passed."""

import unittest

from nextest import passed_tests, skip_reasons
from report import Results, Row, summarize


class Accounting(unittest.TestCase):
    def test_skips_are_reported_and_fail_only_in_ci(self) -> None:
        rows = [Row("unit", Results(3, skipped=["needs root"] * 2), 61), Row("lint", Results(1), 1)]
        text, is_success = summarize(rows, skips_fail=False)
        self.assertTrue(is_success)
        self.assertEqual(text.splitlines()[-2:], ["skipped 2: needs root", "4 passed, 0 failed, 2 skipped"])
        self.assertFalse(summarize(rows, skips_fail=True)[1])

    def test_a_failure_or_an_empty_selection_fails_the_run(self) -> None:
        for results in [Results(9, failed=["a"]), Results()]:
            self.assertFalse(summarize([Row("unit", results, 1)], skips_fail=False)[1])

    def test_reasons_are_read_from_both_harnesses(self) -> None:
        output = "test a::b ... ignored, needs root\ntest c    ... ignored (needs /dev/fuse)\ntest d ... ok\n"
        self.assertEqual(skip_reasons(output), {"a::b": "needs root", "c": "needs /dev/fuse"})

    def test_only_successful_junit_cases_pass(self) -> None:
        tags = ["system-out", "failure", "error", "skipped"]
        cases = "".join(f'<testcase classname="p" name="{tag}"><{tag}/></testcase>' for tag in tags)
        self.assertEqual(passed_tests(f"<testsuite>{cases}</testsuite>"), {"p system-out"})
