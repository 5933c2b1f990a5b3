"""The results of stages, and the summary that ends a run."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass
class Results:
    """`failed` has the name of each failed test, and `skipped` the reason for each skipped one."""

    passed: int = 0
    failed: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)

    def __add__(self, other: "Results") -> "Results":
        return Results(self.passed + other.passed, self.failed + other.failed, self.skipped + other.skipped)


@dataclass
class Row:
    stage: str
    results: Results
    seconds: float


def summarize(rows: list[Row], skips_fail: bool) -> tuple[str, bool]:
    """Returns the summary, and whether the run succeeded."""
    total = sum((row.results for row in rows), Results())
    lines = [f"{'STAGE':<22}{'TIME':>7}  PASSED  FAILED  SKIPPED"]
    for row in [*rows, Row("total", total, sum(row.seconds for row in rows))]:
        minutes, seconds = divmod(round(row.seconds), 60)
        counts = f"{row.results.passed:>8}{len(row.results.failed):>8}{len(row.results.skipped):>9}"
        lines.append(f"{row.stage:<22}{minutes:>4}:{seconds:02}{counts}")
    lines += [f"skipped {count}: {reason}" for reason, count in Counter(total.skipped).items()]
    problems = [f"failed in {row.stage}: {name}" for row in rows for name in row.results.failed]
    if skips_fail and total.skipped:
        problems.append("CI is set, so a skipped test fails the run")
    if total == Results():
        problems.append("no test was selected")
    lines += [*problems, f"{total.passed} passed, {len(total.failed)} failed, {len(total.skipped)} skipped"]
    return "\n".join(lines), not problems
