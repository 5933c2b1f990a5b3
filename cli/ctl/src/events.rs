//! `kontiki events`: lists or watches events in the order in which they last occurred.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use futures::TryStreamExt;
use jiff::Timestamp;
use kontiki_api::resources::EVENTS;
use serde_json::{Value, json};

use crate::{
    completion,
    discovery::ResourceType,
    duration::age,
    object::{self, text},
    output,
    printers::OutputFlags,
    session::Session,
    table::Table,
    targets::{self, Target, field_equals},
};

#[derive(clap::Args)]
pub struct Arguments {
    /// List the events of all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Only the events of this object
    #[arg(long = "for", value_name = "TYPE/NAME", add = completion::reference())]
    object: Option<String>,
    /// Only events of these types
    #[arg(long, value_delimiter = ',', value_parser = ["Normal", "Warning"], ignore_case = true)]
    types: Vec<String>,
    /// After listing the events, print new ones
    #[arg(short, long)]
    watch: bool,
    /// Omit the line of column headers
    #[arg(long)]
    no_headers: bool,
    #[command(flatten)]
    format: OutputFlags,
}

pub async fn run(arguments: &Arguments, session: &Session) -> Result<ExitCode> {
    let mut printer = arguments.format.printer()?;
    if let Some(printer) = printer.as_mut().filter(|_| arguments.no_headers) {
        printer.omit_headers();
    }
    let target = arguments.target(session).await?;
    let list = session.list(&target).await?;
    let mut events: Vec<Value> = list
        .items
        .into_iter()
        .map(|event| event.value)
        .filter(|event| arguments.accepts(event))
        .collect();
    events.sort_by_cached_key(last_occurrence);
    let mut rows = Rows {
        table: Table::default(),
        with_namespace: arguments.all_namespaces,
        needs_headers: !arguments.no_headers,
    };
    if arguments.watch {
        let mut print = |events: &[Value]| match &printer {
            Some(printer) => events.iter().try_for_each(|event| printer.print(event)),
            None => rows.print(events),
        };
        print(&events)?;
        let watch = async {
            let mut changes =
                session.client.watch(target.watch_request(&list.resource_version)).await?;
            while let Some(change) = changes.try_next().await? {
                let event = object::decode(change.object.as_ref())?;
                // A deletion only means that the event has expired.
                if change.r#type != "DELETED" && arguments.accepts(&event) {
                    print(&[event])?;
                }
            }
            Ok(())
        };
        session.until_request_timeout(watch).await?;
    } else if events.is_empty() && arguments.all_namespaces {
        output::stderr_line("No events found.");
    } else if events.is_empty() {
        output::stderr_line(format_args!("No events found in {} namespace.", session.namespace));
    } else if let Some(printer) = printer {
        printer.print_items(
            json!({"apiVersion": "v1", "kind": "EventList", "metadata": {}}),
            events,
        )?;
    } else {
        rows.print(&events)?;
    }
    Ok(ExitCode::SUCCESS)
}

impl Arguments {
    async fn target(&self, session: &Session) -> Result<Target> {
        let mut target = Target::all(
            &ResourceType::builtin(&EVENTS),
            if self.all_namespaces { "" } else { &session.namespace },
        );
        if let Some(object) = &self.object {
            ensure!(object.contains('/'), "--for must be in resource/name form");
            let (kind, name) = targets::split(object)?;
            let resource = session.resolve(kind).await?;
            // Do not filter by apiVersion: an event may omit it, or use a different version.
            let terms = [
                field_equals("involvedObject.kind", &resource.kind),
                field_equals("involvedObject.name", name),
            ];
            target.field_selector = terms.join(",");
        }
        Ok(target)
    }

    fn accepts(&self, event: &Value) -> bool {
        self.types.is_empty()
            || self
                .types
                .iter()
                .any(|requested| requested.eq_ignore_ascii_case(text(&event["type"])))
    }
}

struct Rows {
    table: Table,
    with_namespace: bool,
    needs_headers: bool,
}

impl Rows {
    fn print(&mut self, events: &[Value]) -> Result<()> {
        let first_column = usize::from(!self.with_namespace);
        let now = Timestamp::now();
        if !events.is_empty() && std::mem::take(&mut self.needs_headers) {
            self.table.row(
                &["NAMESPACE", "LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE"][first_column..],
            );
        }
        for event in events {
            let involved = &event["involvedObject"];
            let cells = [
                text(&event["metadata"]["namespace"]),
                &last_seen(event, now),
                text(&event["type"]),
                text(&event["reason"]),
                &format!("{}/{}", text(&involved["kind"]), text(&involved["name"])),
                text(&event["message"]).trim(),
            ];
            self.table.row(&cells[first_column..]);
        }
        self.table.print()
    }
}

fn last_occurrence(event: &Value) -> Option<Timestamp> {
    [&event["series"]["lastObservedTime"], &event["lastTimestamp"], &event["eventTime"]]
        .into_iter()
        .find_map(|time| text(time).parse().ok())
}

/// The `LAST SEEN` cell, such as `5m`, or `10s (x3 over 5m)` for a repeated event.
fn last_seen(event: &Value, now: Timestamp) -> String {
    let first = age(event["eventTime"].as_str().unwrap_or(text(&event["firstTimestamp"])), now);
    let (last, count) = match &event["series"] {
        series @ Value::Object(_) => (&series["lastObservedTime"], &series["count"]),
        _ if event["count"].as_i64() > Some(1) => (&event["lastTimestamp"], &event["count"]),
        _ => return first,
    };
    format!("{} (x{count} over {first})", age(text(last), now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_event_shows_its_count_and_both_ages() {
        let first = "2026-01-01T00:00:00Z";
        let last = "2026-01-01T00:04:50Z";
        let now = "2026-01-01T00:05:00Z".parse().unwrap();
        assert_eq!(
            last_seen(&json!({"firstTimestamp": first, "eventTime": null, "count": 1}), now),
            "5m"
        );
        assert_eq!(
            last_seen(&json!({"firstTimestamp": first, "lastTimestamp": last, "count": 3}), now),
            "10s (x3 over 5m)"
        );
        assert_eq!(
            last_seen(
                &json!({"eventTime": first, "series": {"lastObservedTime": last, "count": 2}}),
                now
            ),
            "10s (x2 over 5m)"
        );
        assert_eq!(last_seen(&json!({}), now), "<unknown>");
    }
}
