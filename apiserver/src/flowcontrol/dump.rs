//! Human-readable dump of the priority levels, served at
//! `/debug/api_priority_and_fairness/dump_priority_levels`.
//!
//! <https://kubernetes.io/docs/reference/debug-cluster/flow-control/>

use super::{level::Level, metrics::LevelCounts};

pub type Row = [String; 10];

const HEADER: [&str; 10] = [
    "PriorityLevelName",
    "ActiveQueues",
    "IsIdle",
    "IsQuiescing",
    "WaitingRequests",
    "ExecutingRequests",
    "DispatchedRequests",
    "RejectedRequests",
    "TimedoutRequests",
    "CancelledRequests",
];
/// Minimum width of every column except the last.
const WIDTH_MIN: usize = 8;

/// Formats the state and request counts of a priority level.
pub fn row(name: &str, level: &Level, is_quiescing: bool, counts: &LevelCounts) -> Row {
    let is_idle = level.waiting() == 0 && counts.executing == 0;
    [
        name.to_owned(),
        level.active_queues().to_string(),
        is_idle.to_string(),
        is_quiescing.to_string(),
        level.waiting().to_string(),
        counts.executing.to_string(),
        counts.dispatched.to_string(),
        counts.rejected.to_string(),
        counts.timed_out.to_string(),
        counts.cancelled.to_string(),
    ]
}

/// Renders the header and rows as aligned, comma-separated columns.
pub fn table(rows: impl Iterator<Item = Row>) -> String {
    let rows: Vec<Row> = std::iter::once(HEADER.map(str::to_owned)).chain(rows).collect();
    let width = |column: usize| {
        rows.iter().map(|row| row[column].len() + 2).max().unwrap_or(0).max(WIDTH_MIN)
    };
    let widths: Vec<usize> = (0..HEADER.len() - 1).map(width).collect();
    let line = |row: &Row| {
        let cells = row.iter().zip(&widths).map(|(cell, &width)| {
            let cell = format!("{cell},");
            format!("{cell:width$}")
        });
        cells.collect::<String>() + &row[HEADER.len() - 1] + "\n"
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prometheus_client::registry::Registry;

    use crate::flowcontrol::{Classification, Dispatcher};

    #[tokio::test]
    async fn dump_shows_executing_and_cancelled_requests() {
        let dispatcher = Arc::new(Dispatcher::new(1, &mut Registry::default()));
        let class = Classification {
            schema: "global-default".into(),
            level: "global-default".into(),
            ..Classification::default()
        };
        let held = dispatcher.acquire(&class, 1).await;
        assert!(held.is_ok());
        let waiting = dispatcher.acquire(&class, 1);
        assert!(
            futures::FutureExt::now_or_never(waiting).is_none(),
            "the second request waits for the only seat"
        );
        let dump = dispatcher.dump();
        let lines: Vec<&str> = dump.lines().collect();
        assert!(lines[0].starts_with(
            "PriorityLevelName, ActiveQueues, IsIdle, IsQuiescing, WaitingRequests, "
        ));
        let row = lines.iter().find(|line| line.starts_with("global-default,"));
        let row: Vec<&str> =
            row.map(|line| line.split(',').map(str::trim).collect()).unwrap_or_default();
        assert_eq!(row, ["global-default", "0", "false", "false", "0", "1", "1", "0", "0", "1"]);
    }
}
