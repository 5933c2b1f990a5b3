//! `kontiki describe`: objects with their related objects and events, in kubectl's layout.
//!
//! [`related`] reads from the server; all other modules are pure functions of JSON and the time.

mod config;
mod containers;
mod document;
mod generic;
mod metadata;
mod node;
mod pod;
mod related;
mod service;
#[cfg(test)]
mod tests;
mod volumes;
mod workloads;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use futures::{StreamExt, stream};
use jiff::{Timestamp, tz::TimeZone};
use serde_json::Value;

use self::{document::Document, related::Related};
use crate::{
    completion, error,
    manifest::Files,
    object::{Object, text},
    output,
    session::{CONCURRENT_READS, Session},
    targets::{Query, Target},
};

/// The flags of `describe`.
#[derive(clap::Args)]
pub struct Arguments {
    /// TYPE, TYPE NAME..., TYPE NAME_PREFIX or TYPE/NAME...
    #[arg(value_name = "OBJECTS", add = completion::objects())]
    objects: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Label selector, such as app=web,tier!=cache
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Describe the objects of all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show each object's events
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = true
    )]
    #[arg(action = clap::ArgAction::Set, value_name = "BOOL", hide_possible_values = true)]
    show_events: bool,
}

impl Arguments {
    /// Describes every object that can be read, then reports the errors.
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        let targets = self.targets(session).await?;
        let mut objects = Vec::new();
        let mut errors = Vec::new();
        for target in &targets {
            match fetch(session, target, targets.len() == 1 && self.objects.len() == 2).await {
                Ok(fetched) => objects.extend(fetched),
                Err(error) => errors.push(error),
            }
        }
        if objects.is_empty() && errors.is_empty() {
            output::print_no_resources(
                targets.iter().map(|target| target.namespace.as_str()).max().unwrap_or_default(),
            );
        }
        let zone = TimeZone::system();
        let mut related = stream::iter(&objects)
            .map(|object| Related::read(session, object, self.show_events))
            .buffered(CONCURRENT_READS);
        let mut separator = "";
        for object in &objects {
            match related.next().await.transpose() {
                Ok(related) => {
                    let document = Document::new(Timestamp::now(), zone.clone());
                    output::write(
                        &(separator.to_owned()
                            + &render(document, &object.value, &related.unwrap_or_default())),
                    )?;
                    separator = "\n\n";
                }
                Err(error) => errors.push(error),
            }
        }
        Ok(error::report_all(&errors))
    }

    async fn targets(&self, session: &Session) -> Result<Vec<Target>> {
        if !self.files.is_empty() {
            let has_only_files =
                self.objects.is_empty() && self.selector.is_none() && !self.all_namespaces;
            ensure!(
                has_only_files,
                "--filename cannot be combined with a resource type, --selector or --all-namespaces"
            );
            return self.files.targets(session).await;
        }
        let hint = "Use \"kontiki api-resources\" for a complete list of supported resources.";
        ensure!(
            !self.objects.is_empty(),
            "You must specify the type of resource to describe. {hint}"
        );
        let query = Query {
            arguments: self.objects.clone(),
            label_selector: self.selector.clone().unwrap_or_default(),
            all: true,
            all_namespaces: self.all_namespaces,
            ..Query::default()
        };
        session.targets(&query).await
    }
}

/// Fetches a target's objects. With `by_prefix`, a name that is not found is retried as a name
/// prefix.
async fn fetch(session: &Session, target: &Target, by_prefix: bool) -> Result<Vec<Object>> {
    match (session.fetch(target).await, &target.name) {
        (Err(error), Some(prefix)) if by_prefix && error::is_not_found(&error) => {
            let Ok(mut list) =
                session.list(&Target::all(&target.resource, &target.namespace)).await
            else {
                return Err(error);
            };
            list.items.retain(|object| object.name().starts_with(prefix));
            if list.items.is_empty() { Err(error) } else { Ok(list.items) }
        }
        (result, _) => result,
    }
}

fn render(mut document: Document, object: &Value, related: &Related) -> String {
    let out = &mut document;
    match (text(&object["apiVersion"]), text(&object["kind"])) {
        ("v1", "ConfigMap") => config::config_map(out, object),
        ("v1", "Namespace") => config::namespace(out, object, related),
        ("v1", "Node") => node::describe(out, object, related),
        ("v1", "PersistentVolumeClaim") => volumes::claim(out, object, related),
        ("v1", "Pod") => pod::describe(out, object),
        ("v1", "Secret") => config::secret(out, object),
        ("v1", "Service") => service::describe(out, object, related),
        ("apps/v1", "DaemonSet") => workloads::daemon_set(out, object, related),
        ("apps/v1", "Deployment") => workloads::deployment(out, object, related),
        ("apps/v1", "ReplicaSet") => workloads::replica_set(out, object, related),
        ("apps/v1", "StatefulSet") => workloads::stateful_set(out, object, related),
        ("batch/v1", "CronJob") => workloads::cron_job(out, object),
        ("batch/v1", "Job") => workloads::job(out, object),
        _ => generic::describe(out, object),
    }
    if let Some(events) = &related.events {
        metadata::events(out, events);
    }
    document.render()
}

/// The Pod Template section of a workload's description, aligned.
pub fn pod_template(template: &Value) -> String {
    let mut document = Document::new(Timestamp::UNIX_EPOCH, TimeZone::UTC);
    pod::template(&mut document, template);
    document.render()
}
