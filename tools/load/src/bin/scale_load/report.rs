//! Renders the results of a run as Markdown tables.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    options::Options,
    processes::Usage,
    stats::{Histogram, Requests, Stats, Verb},
};

/// Kubernetes' scalability SLOs for 99th-percentile latency.
const SINGLE_OBJECT_SLO: Duration = Duration::from_secs(1);
const LIST_SLO: Duration = Duration::from_secs(30);
const STARTUP_SLO: Duration = Duration::from_secs(5);

pub struct Phase {
    pub name: &'static str,
    pub elapsed: Duration,
    pub stats: Stats,
    pub usage: Vec<Usage>,
}

/// The results that do not belong to one phase.
pub struct Summary {
    pub server_version: String,
    pub servers: usize,
    pub not_ready_nodes: usize,
    pub evicted_pods: usize,
    /// Time from the fault until every node had renewed its Lease.
    pub recovery: Option<Duration>,
}

pub fn render(options: &Options, summary: &Summary, phases: &[Phase]) -> String {
    let heading = format!(
        "# {} nodes, {} pods, {} Deployments, {} Services\n\nAPI servers: {}, version {}\n",
        options.nodes,
        options.pods(),
        options.deployments(),
        options.services(),
        summary.servers,
        summary.server_version,
    );
    let mut requests: BTreeMap<(&str, Verb), Requests> = BTreeMap::new();
    for (key, phase_requests) in phases.iter().flat_map(|phase| &phase.stats.requests) {
        let total = requests.entry(*key).or_default();
        total.latency.merge(&phase_requests.latency);
        total.errors += phase_requests.errors;
        if phase_requests.errors > 0 {
            total.last_error.clone_from(&phase_requests.last_error);
        }
    }
    [
        heading,
        throughput(phases),
        usage(phases),
        costs(options.pods(), phases),
        latency(&requests),
        results(summary, phases, &requests),
    ]
    .join("\n")
}

fn table(header: &str, rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows: Vec<String> = rows.map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    format!("| {header} |\n|{}\n{}", "--|".repeat(header.split('|').count()), rows.concat())
}

fn milliseconds(duration: Option<Duration>) -> String {
    duration.map_or_else(
        || "-".to_owned(),
        |duration| format!("{:.1} ms", duration.as_secs_f64() * 1e3),
    )
}

/// The highest p99 latency among list requests if `lists` is set, otherwise among single-object
/// requests.
fn worst_p99(requests: &BTreeMap<(&str, Verb), Requests>, lists: bool) -> Option<Duration> {
    let selected = requests
        .iter()
        .filter(|((_, verb), _)| *verb != Verb::Watch && (*verb == Verb::List) == lists);
    selected.filter_map(|(_, requests)| requests.latency.quantile(0.99)).max()
}

fn throughput(phases: &[Phase]) -> String {
    let row = |Phase { name, elapsed, stats, .. }: &Phase| {
        let rate = |count: u64| format!("{:.0}", count as f64 / elapsed.as_secs_f64());
        vec![
            (*name).to_owned(),
            format!("{:.1} s", elapsed.as_secs_f64()),
            rate(stats.pod_startup.count),
            rate(stats.pods_deleted),
            rate(stats.request_count()),
            rate(stats.watch_events),
            (stats.watch_bytes >> 20).to_string(),
            milliseconds(worst_p99(&stats.requests, false)),
            milliseconds(stats.pod_startup.quantile(0.5)),
            milliseconds(stats.pod_startup.quantile(0.99)),
        ]
    };
    let header = "Phase | Time | Pods started/s | Pods deleted/s | Requests/s | Watch events/s | \
                  Watch MiB | Worst API p99 | Startup p50 | Startup p99";
    table(header, phases.iter().map(row))
}

fn usage(phases: &[Phase]) -> String {
    let names: Vec<&str> = phases.iter().map(|phase| phase.name).collect();
    let row = |(index, first): (usize, &Usage)| {
        let cell = |phase: &Phase| match &phase.usage[index] {
            Usage { resident_kib: 0, .. } => "-".to_owned(),
            usage => format!("{:.1} s, {} MiB", usage.cpu_seconds, usage.resident_kib >> 10),
        };
        std::iter::once(first.name.clone()).chain(phases.iter().map(cell)).collect()
    };
    let processes = phases.first().map(|phase| phase.usage.as_slice()).unwrap_or_default();
    table(
        &format!("CPU time, peak resident memory | {}", names.join(" | ")),
        processes.iter().enumerate().map(row),
    )
}

/// The CPU time of the create phase and the growth of peak memory during it, divided by the number
/// of pods.
fn costs(pods: u32, phases: &[Phase]) -> String {
    let [registered, created, ..] = phases else { return String::new() };
    let row = |(before, after): (&Usage, &Usage)| {
        let cpu = after.cpu_seconds * 1e3 / f64::from(pods);
        let memory =
            after.resident_kib.saturating_sub(before.resident_kib) as f64 * 1.024 / f64::from(pods);
        vec![format!("{} per pod", after.name), format!("{cpu:.2} ms"), format!("{memory:.1} KB")]
    };
    table(
        "Cost | CPU time to start it | Memory",
        registered.usage.iter().zip(&created.usage).map(row),
    )
}

fn latency(requests: &BTreeMap<(&str, Verb), Requests>) -> String {
    let row = |((resource, verb), Requests { latency, errors, last_error }): (
        &(&str, Verb),
        &Requests,
    )| {
        vec![
            (*resource).to_owned(),
            format!("{verb:?}").to_uppercase(),
            latency.count.to_string(),
            milliseconds(latency.quantile(0.5)),
            milliseconds(latency.quantile(0.99)),
            milliseconds(latency.quantile(1.0)),
            errors.to_string(),
            last_error.replace(['|', '\n'], " ").chars().take(120).collect(),
        ]
    };
    table(
        "Resource | Verb | Requests | p50 | p99 | Maximum | Errors | Last error",
        requests.iter().map(row),
    )
}

fn results(
    summary: &Summary,
    phases: &[Phase],
    requests: &BTreeMap<(&str, Verb), Requests>,
) -> String {
    let mut startup = Histogram::default();
    let mut delay = Histogram::default();
    for phase in phases {
        startup.merge(&phase.stats.pod_startup);
        delay.merge(&phase.stats.scheduling_delay);
    }
    let slo = |name: &str, p99: Option<Duration>, objective: Duration| {
        let verdict =
            p99.map_or("no samples", |p99| if p99 <= objective { "met" } else { "missed" });
        vec![name.to_owned(), milliseconds(p99), format!("{} s: {verdict}", objective.as_secs())]
    };
    let row = |name: &str, value: String, objective: &str| {
        vec![name.to_owned(), value, objective.to_owned()]
    };
    let rows = [
        slo("Single-object calls, worst p99", worst_p99(requests, false), SINGLE_OBJECT_SLO),
        slo("Lists, worst p99", worst_p99(requests, true), LIST_SLO),
        slo("Pod startup, p99", startup.quantile(0.99), STARTUP_SLO),
        row("Nodes marked NotReady", summary.not_ready_nodes.to_string(), "0"),
        row("Pods evicted", summary.evicted_pods.to_string(), "0"),
        row(
            "Longest gap between Lease renewals",
            milliseconds(phases.iter().map(|phase| phase.stats.heartbeat_gap).max()),
            "",
        ),
        row("All Leases renewed after the fault", milliseconds(summary.recovery), ""),
        row("Generator's timer delay, p99", milliseconds(delay.quantile(0.99)), ""),
    ];
    table("Result | Value | Objective", rows.into_iter())
}
