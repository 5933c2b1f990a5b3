//! `kontiki auth can-i`.

use std::{collections::BTreeMap, process::ExitCode};

use anyhow::{Result, ensure};
use kontiki_client::grpc;
use kontiki_proto::api;
use serde_json::{Value, json};

use crate::{
    object::{self, items, text},
    output,
    session::Session,
    table::Table,
};

const API_VERSION: &str = "authorization.k8s.io/v1";

/// A subcommand of `auth`.
#[derive(clap::Subcommand)]
pub enum Command {
    /// Check whether an action is allowed; exits with 1 if it is not
    CanI(CanI),
}

/// The flags of `auth can-i`.
#[derive(clap::Args)]
pub struct CanI {
    /// A verb, such as get, create or *
    #[arg(required_unless_present = "list")]
    verb: Option<String>,
    /// TYPE, TYPE/NAME, or a path such as /metrics
    #[arg(required_unless_present = "list")]
    target: Option<String>,
    /// A subresource, such as log or scale
    #[arg(long, value_name = "NAME")]
    subresource: Option<String>,
    /// In all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Only set the exit code
    #[arg(short, long)]
    quiet: bool,
    /// Print all actions that are allowed in the namespace
    #[arg(long, conflicts_with_all = ["verb", "subresource", "all_namespaces", "quiet"])]
    list: bool,
    /// Omit the header of --list
    #[arg(long, conflicts_with = "verb")]
    no_headers: bool,
}

impl CanI {
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        if self.list {
            return self.print_rules(session).await.map(|()| ExitCode::SUCCESS);
        }
        let spec = self.attributes(session).await?;
        let status = create_review(session, "SelfSubjectAccessReview", spec).await?;
        let is_allowed = status["allowed"] == true;
        if !self.quiet {
            let mut denial = vec!["no", text(&status["reason"]), text(&status["evaluationError"])];
            denial.retain(|part| !part.is_empty());
            // A closed pipe must not turn a denial into the exit code 0.
            drop(output::line(if is_allowed { "yes".to_owned() } else { denial.join(" - ") }));
        }
        Ok(ExitCode::from(u8::from(!is_allowed)))
    }

    async fn attributes(&self, session: &Session) -> Result<Value> {
        let target = self.target.as_deref().unwrap_or_default();
        if target.starts_with('/') {
            ensure!(
                self.subresource.is_none(),
                "--subresource can not be used with NonResourceURL"
            );
            return Ok(json!({"nonResourceAttributes": {"verb": self.verb, "path": target}}));
        }
        let (kind, name) = target.split_once('/').unwrap_or((target, ""));
        let resolved = session.discovery().await?.resolve(kind).ok();
        let (resource, group) = match &resolved {
            Some(resolved) => (resolved.resource.as_str(), resolved.group.as_str()),
            None => kind.split_once('.').unwrap_or((kind, "")),
        };
        if resolved.is_none() && !matches!(resource, "*" | "users" | "groups") {
            output::stderr_line(format_args!(
                "Warning: the server doesn't have a resource type '{kind}'"
            ));
        }
        // A RoleBinding grants nothing on cluster-scoped objects, except on its own Namespace.
        let namespace = match &resolved {
            Some(resolved) if resolved.is("", "Namespace") => name,
            Some(resolved) if !resolved.namespaced => "",
            _ if self.all_namespaces => "",
            _ => session.namespace.as_str(),
        };
        Ok(json!({
            "resourceAttributes": {
                "verb": self.verb,
                "namespace": namespace,
                "group": group,
                "resource": resource,
                "name": name,
                "subresource": self.subresource.as_deref().unwrap_or_default(),
            },
        }))
    }

    async fn print_rules(&self, session: &Session) -> Result<()> {
        let status = create_review(
            session,
            "SelfSubjectRulesReview",
            json!({"namespace": session.namespace}),
        )
        .await?;
        if status["incomplete"] == true {
            output::stderr_line(format_args!(
                "Warning: the list may be incomplete: {}",
                text(&status["evaluationError"])
            ));
        }
        let mut table = Table::default();
        if !self.no_headers {
            table.row(["Resources", "Non-Resource URLs", "Resource Names", "Verbs"]);
        }
        for (verbs, [group, resource, name, url]) in allowed_rules(&status) {
            let (plural, subresource) =
                resource.split_at(resource.find('/').unwrap_or(resource.len()));
            let dot = if group.is_empty() { "" } else { "." };
            table.row([
                format!("{plural}{dot}{group}{subresource}"),
                format!("[{url}]"),
                format!("[{name}]"),
                verbs,
            ]);
        }
        table.print()
    }
}

/// Creates a review and returns its status.
async fn create_review(session: &Session, kind: &str, spec: Value) -> Result<Value> {
    let resource = Some(grpc::resource(API_VERSION, &format!("{}s", kind.to_lowercase()), ""));
    let object = object::encode(&json!({"apiVersion": API_VERSION, "kind": kind, "spec": spec}));
    let response = session
        .client
        .create(api::CreateRequest { resource, object, ..Default::default() })
        .await?;
    Ok(object::decode(response.object.as_ref())?["status"].take())
}

/// The verbs that are allowed for each combination of group, resource, name and URL, sorted by
/// verbs.
fn allowed_rules(status: &Value) -> Vec<(String, [&str; 4])> {
    let mut allowed = BTreeMap::<[&str; 4], Vec<&str>>::new();
    for rule in items(&status["resourceRules"]).iter().chain(items(&status["nonResourceRules"])) {
        let mut keys = vec![[""; 4]];
        for (index, field) in
            ["apiGroups", "resources", "resourceNames", "nonResourceURLs"].into_iter().enumerate()
        {
            let values = items(&rule[field]);
            if values.is_empty() {
                continue;
            }
            for mut key in std::mem::take(&mut keys) {
                for value in values {
                    key[index] = text(value);
                    keys.push(key);
                }
            }
        }
        for key in keys {
            let verbs = allowed.entry(key).or_default();
            let new: Vec<_> = items(&rule["verbs"])
                .iter()
                .map(text)
                .filter(|verb| !verbs.contains(verb))
                .collect();
            verbs.extend(new);
        }
    }
    let mut rules: Vec<_> =
        allowed.into_iter().map(|(key, verbs)| (format!("[{}]", verbs.join(" ")), key)).collect();
    rules.sort();
    rules
}
