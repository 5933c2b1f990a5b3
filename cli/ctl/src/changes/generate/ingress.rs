//! `kontiki create ingress`.

use anyhow::{Context, Result};
use kontiki_api::resources::INGRESSES;
use serde_json::{Value, json};

use super::{new_object, non_empty, to_map};
use crate::{
    changes::flags::{KeyValue, parse_key_value},
    object::Object,
};

/// The flags of `create ingress`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    /// Name of the Ingress
    name: String,
    /// HOST/PATH=SERVICE:PORT, then optionally ,tls or ,tls=SECRET. A path that ends with * is a
    /// prefix; can be repeated
    #[arg(long, value_parser = parse_rule, required_unless_present = "default_backend")]
    rule: Vec<Rule>,
    /// The Service for requests that match no rule
    #[arg(long, value_name = "SERVICE:PORT", value_parser = parse_backend)]
    default_backend: Option<Value>,
    /// Name of the IngressClass
    #[arg(long)]
    class: Option<String>,
    /// An annotation; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    annotation: Vec<KeyValue>,
}

#[derive(Clone, Debug)]
struct Rule {
    host: String,
    /// An HTTPIngressPath.
    path: Value,
    /// The Secret's name, which is empty for the controller's default certificate.
    tls: Option<String>,
}

fn parse_backend(text: &str) -> Result<Value> {
    let (name, port) = text
        .split_once(':')
        .filter(|(name, port)| !name.is_empty() && !port.is_empty())
        .context("expected SERVICE:PORT")?;
    let port = port
        .parse::<u32>()
        .map_or_else(|_| json!({"name": port}), |number| json!({"number": number}));
    Ok(json!({"service": {"name": name, "port": port}}))
}

fn parse_rule(text: &str) -> Result<Rule> {
    const SYNTAX: &str = "expected HOST/PATH=SERVICE:PORT[,tls[=SECRET]]";
    let (url, target) = text.split_once('=').context(SYNTAX)?;
    let (host, path) = url.split_at(url.find('/').context(SYNTAX)?);
    let (path, type_) = path.strip_suffix('*').map_or((path, "Exact"), |prefix| (prefix, "Prefix"));
    let (backend, tls) = match target.split_once(',') {
        None => (target, None),
        Some((backend, "tls")) => (backend, Some("")),
        Some((backend, option)) => (backend, Some(option.strip_prefix("tls=").context(SYNTAX)?)),
    };
    let path = json!({"path": path, "pathType": type_, "backend": parse_backend(backend)?});
    Ok(Rule { host: host.to_owned(), path, tls: tls.map(str::to_owned) })
}

/// The values of each key, in the order of their first occurrence. An empty key becomes `None`.
fn group_by_key<'a, T: PartialEq>(
    pairs: impl Iterator<Item = (&'a str, T)>,
) -> Vec<(Option<&'a str>, Vec<T>)> {
    let mut groups: Vec<(Option<&str>, Vec<T>)> = Vec::new();
    for (key, value) in pairs {
        let key = (!key.is_empty()).then_some(key);
        match groups.iter_mut().find(|(group_key, _)| *group_key == key) {
            Some((_, values)) if values.contains(&value) => {}
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

impl Arguments {
    pub fn build(&self) -> Object {
        let hosts = group_by_key(self.rule.iter().map(|rule| (rule.host.as_str(), &rule.path)));
        let rules: Vec<_> = hosts
            .iter()
            .map(|(host, paths)| json!({"host": host, "http": {"paths": paths}}))
            .collect();
        let mut tls = Vec::new();
        for (secret, mut hosts) in group_by_key(
            self.rule.iter().filter_map(|rule| Some((rule.tls.as_deref()?, &rule.host))),
        ) {
            hosts.retain(|host| !host.is_empty());
            tls.push(json!({"secretName": secret, "hosts": non_empty(&hosts)}));
        }
        let spec = json!({
            "ingressClassName": self.class, "defaultBackend": self.default_backend,
            "rules": non_empty(&rules), "tls": non_empty(&tls),
        });
        new_object(
            &INGRESSES,
            &self.name,
            json!({"metadata": {"annotations": to_map(&self.annotation)}, "spec": spec}),
        )
    }
}
