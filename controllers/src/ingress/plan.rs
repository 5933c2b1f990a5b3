//! The result of compiling one object: its shard, its status and its warnings.

use std::collections::BTreeSet;

use kontiki_routes::{Certificate, Host, Path, Route, Shard, Source};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    objects::{Object, source},
    patterns::display,
    shard::{certificate_claim, match_claim, name_claim},
    view::{Problem, View},
};
use crate::model::{Meta, second};

/// Leaves room for the rest of the shard within a Secret's limit of 1 MiB.
const BYTES_MAX: usize = 1_000_000;

#[derive(Default)]
pub struct Plan {
    pub metadata: Meta,
    pub shard: Shard,
    pub old_status: Value,
    /// A merge patch; null leaves the status alone.
    pub status: Value,
    pub warnings: BTreeSet<Problem>,
    bytes: usize,
}

impl Plan {
    pub fn new<S: Default>(kind: &str, object: &Object<S>) -> Self {
        Self {
            metadata: object.metadata.identity(),
            shard: Shard { source: source(kind, &object.metadata), ..Shard::default() },
            old_status: object.status.clone(),
            ..Self::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        self.shard.listeners.is_empty() && self.shard.routes.is_empty()
    }

    /// Turns an error into a warning.
    pub fn check<T>(&mut self, result: Result<T, Problem>) -> Option<T> {
        result.map_err(|problem| self.warnings.insert(problem)).ok()
    }

    /// Fails and empties the shard if it becomes too large.
    pub fn reserve(&mut self, item: &impl Serialize) -> Result<(), Problem> {
        self.bytes += serde_json::to_vec(item).map_or(0, |json| json.len());
        if self.bytes <= BYTES_MAX {
            return Ok(());
        }
        self.shard = Shard { source: self.shard.source.clone(), ..Shard::default() };
        Err(("TooLarge", "not served: its routes and certificates exceed 1 MB; split it into several objects".to_owned()))
    }

    /// A route that loses a conflict is added too, so that it takes over without a gap.
    pub fn add_route(&mut self, view: &View<'_>, route: Route) -> Result<(), Problem> {
        self.reserve(&route)?;
        if let Some(older) =
            view.holder(&match_claim(&route)).filter(|holder| *holder < self.shard.source && !route.is_boundary())
        {
            let path = match &route.path {
                Path::Exact(path) | Path::Prefix(path) | Path::Regex { pattern: path, .. } => path.as_str(),
                Path::Fallback => " (default backend)",
            };
            self.warnings.insert(("Conflict", format!("the older {} serves {}{path}", describe(&older), display(&route.host))));
        }
        self.shard.routes.push(route);
        Ok(())
    }

    /// Also adds boundaries, without which another namespace's wildcard routes would be served under this certificate.
    pub fn add_certificate(&mut self, view: &View<'_>, certificate: Certificate) -> Result<(), Problem> {
        self.reserve(&certificate)?;
        for host in &certificate.hosts {
            self.add_route(view, Route::boundary(certificate.port, host.clone()))?;
            if let Some(older) = view.holder(&name_claim(certificate.port, host)).filter(|holder| *holder < self.shard.source)
                && view.holder(&certificate_claim(&certificate, host)).as_ref() != Some(&older)
            {
                let message = format!("the older {} provides the certificate for {}", describe(&older), display(host));
                self.warnings.insert(("Conflict", message));
            }
        }
        self.shard.certificates.push(certificate);
        Ok(())
    }

    /// Builds Gateway API conditions, each with the problem that contradicts its normal state. Of `old.conditions`,
    /// the transition times are kept, as are other writers' conditions, whose types have a domain.
    pub fn conditions(&self, view: &View<'_>, old: &Value, wanted: &[(&str, bool, Option<&Problem>)]) -> Vec<Value> {
        let old = || old["conditions"].as_array().into_iter().flatten();
        let own = wanted.iter().map(|&(kind, is_true, problem)| {
            let status = if is_true { "True" } else { "False" };
            let same = old().find(|old| old["type"] == kind && old["status"] == status);
            let since = same.map_or_else(|| json!(second(view.now)), |old| old["lastTransitionTime"].clone());
            let (reason, message) = problem.map_or((kind, ""), |(reason, message)| (*reason, message.as_str()));
            json!({
                "type": kind, "status": status, "reason": reason, "message": message,
                "observedGeneration": self.metadata.generation, "lastTransitionTime": since,
            })
        });
        own.chain(old().filter(|old| old["type"].as_str().is_some_and(|kind| kind.contains('/'))).cloned()).collect()
    }
}

/// A condition that is true unless there is a problem.
pub fn unless<'a>(kind: &'a str, problem: Option<&'a Problem>) -> (&'a str, bool, Option<&'a Problem>) {
    (kind, problem.is_none(), problem)
}

pub fn describe(source: &Source) -> String {
    format!("{} {}/{}", source.kind, source.namespace, source.name)
}

pub fn foreign_certificate(host: &Host, owner: &Source) -> String {
    format!("{} is not served over HTTPS: its certificate belongs to {}, in another namespace", display(host), describe(owner))
}
