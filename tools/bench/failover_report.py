"""Evaluates the requests that failover_clients.py records during the power cuts of failover.sh.

usage: failover_report.py ready CUT SECONDS          waits until the clients reach the victim and succeed steadily
       failover_report.py served CUT SECONDS SINCE   waits until they succeed steadily after the time SINCE
       failover_report.py summary PLOT CUT...        prints the tables, and plots the cut with the slowest client

CUT is a directory with a file CLIENT.jsonl for each client and, for the summary, cut.json. A wait exits with 1 after SECONDS.
"""

import json
import math
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

CLIENTS = {
    "new": "New connections",
    "grpc": "gRPC channel",
    "tcp": "Waiting TCP client",
    "outside": "Outside client",
}
#: These clients spread their connections over the two replicas. The others start with one connection to the victim.
BALANCED = ("new", "outside")
#: So many successes in a row are unlikely while a dead endpoint still receives half of the requests.
STEADY_REQUESTS = 50

WIDTH = 720
BARS = 144
ROW_HEIGHT = 52
BAR_HEIGHT = 28
GRAY, BLUE, RED, YELLOW, GREEN = "#768390", "#4c8fd6", "#e5534b", "#b8860b", "#2da44e"


class Request(NamedTuple):
    start: float
    end: float
    #: None if the request failed.
    response: str | None


def read_requests(directory: Path, first: int = 0) -> dict[str, list[Request]]:
    """Each client's requests from the index `first`, which counts from the end if it is negative."""
    paths = {client: directory / f"{client}.jsonl" for client in CLIENTS}
    # The last line may be incomplete.
    lines = {client: path.read_text().split("\n")[:-1] for client, path in paths.items() if path.exists()}
    return {client: [Request(*json.loads(line)) for line in lines[client][first:]] for client in lines}


def steady_responses(requests: list[Request], since: float) -> set[str | None]:
    """The distinct responses in the trailing successes that started after `since`. Empty if those are too few."""
    successes = list(takewhile(lambda request: request.response and request.start >= since, reversed(requests)))
    return {request.response for request in successes} if len(successes) >= STEADY_REQUESTS else set()


def wait(directory: Path, seconds: float, is_done: Callable[[str, list[Request]], bool]) -> None:
    deadline = time.monotonic() + seconds
    while True:
        # Parsing all requests would take CPU time from the cluster.
        recent = read_requests(directory, -STEADY_REQUESTS)
        if not (waiting := [client for client, requests in recent.items() if not is_done(client, requests)]):
            return
        if time.monotonic() > deadline:
            sys.exit(f"not served steadily within {seconds:g} s: {', '.join(waiting)}")
        time.sleep(0.5)


@dataclass
class Cut:
    """Times are seconds since the power cut."""

    requests: dict[str, list[Request]]
    power_on: float
    replacement_ready: float
    is_leader: bool
    is_holder: bool

    @classmethod
    def read(cls, directory: Path) -> "Cut":
        facts = json.loads((directory / "cut.json").read_text())
        origin = facts["cut"]
        requests = {
            client: [Request(start - origin, end - origin, response) for start, end, response in requests]
            for client, requests in read_requests(directory).items()
        }
        return cls(requests, facts["powerOn"] - origin, facts["ready"] - origin, facts["isLeader"], facts["isHolder"])

    def served_again(self, client: str) -> float:
        """The end of the first success after the last failure. Infinite if the client needed the node to return."""
        requests = [request for request in self.requests[client] if request.end >= 0 and request.start < self.power_on]
        last_failure = max((index for index, request in enumerate(requests) if not request.response), default=-1)
        successes = [request for request in requests[last_failure + 1 :] if request.end < self.power_on]
        if len(successes) < STEADY_REQUESTS:
            return math.inf
        return successes[0].end if last_failure >= 0 else 0.0

    def slowest(self) -> float:
        return max(map(self.served_again, self.requests))

    def failed_after_power_on(self, client: str) -> int:
        return sum(request.start >= self.power_on and not request.response for request in self.requests[client])


def seconds(value: float) -> str:
    return f"{value:.2f} s" if math.isfinite(value) else "not served"


def print_table(headers: list[str], rows: list[list[str]]) -> None:
    print(f"| {' | '.join(headers)} |\n{'|--' * len(headers)}|")
    print("".join(f"| {' | '.join(row)} |\n" for row in rows))


def print_tables(cuts: list[Cut]) -> None:
    def row(name: str, values: list[float], failures: str = "") -> list[str]:
        median = sorted(values)[(len(values) - 1) // 2]
        return [name, str(len(values)), seconds(median), seconds(max(values)), failures]

    clients = list(cuts[0].requests)
    rows = []
    for client in clients:
        failures = sum(cut.failed_after_power_on(client) for cut in cuts)
        rows.append(row(CLIENTS[client], [cut.served_again(client) for cut in cuts], str(failures)))
    if "outside" in clients and (holders := [cut.served_again("outside") for cut in cuts if cut.is_holder]):
        rows.append(row("Outside client, cuts of the address's holder", holders))
    rows.append(row("Slowest client", [cut.slowest() for cut in cuts]))
    if leaders := [cut.slowest() for cut in cuts if cut.is_leader]:
        rows.append(row("Slowest client, cuts of the leader", leaders))
    rows.append(row("Replacement Ready", [cut.replacement_ready for cut in cuts]))
    print_table(["Time from the cut until served again", "Cuts", "Median", "Worst", "Failed requests after power-on"], rows)

    rows = []
    for number, cut in enumerate(cuts, 1):
        roles = [role for role, has_role in (("leader", cut.is_leader), ("holder", cut.is_holder)) if has_role]
        times = [*map(cut.served_again, clients), cut.replacement_ready]
        rows.append([str(number), ", ".join(roles), *map(seconds, times)])
    print_table(["Cut", "Victim", *(CLIENTS[client] for client in clients), "Replacement Ready"], rows)


def failed_share(requests: list[Request], start: float, end: float) -> float | None:
    """Of the requests that started in an interval, or else of those that were waiting in it."""
    chosen = [request for request in requests if start <= request.start < end]
    chosen = chosen or [request for request in requests if request.start < start <= request.end]
    return sum(not request.response for request in chosen) / len(chosen) if chosen else None


def plot(cut: Cut) -> str:
    def text(left: float, top: float, color: str, content: str) -> str:
        return f'<text x="{left:.0f}" y="{top:.0f}" fill="{color}">{content}</text>'

    def box(left: float, top: float, width: float, height: float) -> str:
        return f"M{left:.1f} {top:.0f}h{width:.1f}V{top + height:.0f}H{left:.1f}z"

    def path(color: str, shape: str) -> str:
        return f'<path fill="{color}" d="{shape}"/>'

    def position(moment: float) -> float:
        return (moment - first) / (last - first) * WIDTH

    last = cut.power_on
    first = -1.0
    step = (last - first) / BARS
    bottom = 48 + ROW_HEIGHT * len(cut.requests)
    parts = [
        text(0, 14, BLUE, "■ requests that succeeded"),
        text(190, 14, RED, "■ requests that failed or waited"),
        text(410, 14, GREEN, "| replacement Ready"),
        text(position(0), 38, YELLOW, f"power cut; slowest client: {seconds(cut.slowest())}"),
    ]
    for index, (client, requests) in enumerate(cut.requests.items(), 1):
        top = 48 + ROW_HEIGHT * index - BAR_HEIGHT
        failures = successes = ""
        for bar in range(BARS):
            start = first + bar * step
            if (share := failed_share(requests, start, start + step)) is not None:
                height = BAR_HEIGHT * share
                failures += box(position(start), top, WIDTH / BARS - 1, height) if share > 0 else ""
                successes += box(position(start), top + height, WIDTH / BARS - 1, BAR_HEIGHT - height) if share < 1 else ""
        label = f"{CLIENTS[client]}: {seconds(cut.served_again(client))}"
        parts += [text(position(0) + 6, top - 6, GRAY, label), path(BLUE, successes), path(RED, failures)]
    parts += [path(color, box(position(at), 44, 2, bottom - 44)) for color, at in ((YELLOW, 0), (GREEN, cut.replacement_ready))]
    tick = next(tick for tick in (1, 2, 5, 10, 20, 50, 100, 200) if last / tick <= 12)
    for moment in range(0, math.ceil(last), tick):
        parts += [path(GRAY, box(position(moment), bottom, 1, 5)), text(position(moment) - 4, bottom + 19, GRAY, f"{moment} s")]
    size = f'width="{WIDTH + 40}" height="{bottom + 26}" viewBox="-20 0 {WIDTH + 40} {bottom + 26}"'
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" role="img">'
    return "\n".join([opening, "<title>The requests of each client during a power cut</title>", *parts, "</svg>\n"])


def main() -> None:
    match sys.argv[1:]:
        case ["ready", directory, timeout]:
            wait(
                Path(directory),
                float(timeout),
                lambda client, requests: len(steady_responses(requests, 0)) >= (2 if client in BALANCED else 1),
            )
        case ["served", directory, timeout, since]:
            wait(Path(directory), float(timeout), lambda _, requests: bool(steady_responses(requests, float(since))))
        case ["summary", output, *directories] if directories:
            cuts = [Cut.read(Path(directory)) for directory in directories]
            print_tables(cuts)
            Path(output).write_text(plot(max(cuts, key=Cut.slowest)))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
