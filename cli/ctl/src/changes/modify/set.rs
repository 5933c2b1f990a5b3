//! `kontiki set image` and `set env`.

use std::process::ExitCode;

use anyhow::{Context, Error, Result, bail, ensure};
use clap::ArgAction;
use regex::Regex;
use serde_json::{Value, json};

use super::{Update, is_assignment, parse_assignments};
use crate::{
    changes::flags::{Scope, Selection, WriteFlags},
    error,
    object::{Object, items, text},
    output,
    session::Session,
    targets,
};

const FIELD_MANAGER: &str = "kubectl-set";

/// A subcommand of `set`.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Set the images of containers; the name * means all of them
    #[command(override_usage = "kontiki set image [OPTIONS] <OBJECT>... <CONTAINER=IMAGE>...")]
    Image(WorkloadFlags),
    /// Set, remove or list the environment variables of containers
    #[command(override_usage = "kontiki set env [OPTIONS] <OBJECT>... [NAME=VALUE|NAME-]...")]
    Env(Env),
}

impl Command {
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        match self {
            Self::Image(workloads) => workloads.set_images(session).await,
            Self::Env(arguments) => arguments.run(session).await,
        }
    }
}

/// The flags that both subcommands have.
#[derive(clap::Args, Debug)]
#[command(about = None, long_about = None)]
pub struct WorkloadFlags {
    #[command(flatten)]
    selection: Selection,
    /// All objects of the given types
    #[arg(long, conflicts_with_all = ["selector", "filename"])]
    all: bool,
    #[command(flatten)]
    flags: WriteFlags,
}

impl WorkloadFlags {
    async fn objects(&self, session: &Session) -> Result<(Vec<Object>, Vec<Error>)> {
        self.selection.objects(session, &Scope { all: self.all, ..Scope::default() }).await
    }

    async fn set_images(mut self, session: &Session) -> Result<ExitCode> {
        let arguments = self.selection.take_changes(is_assignment)?;
        let images = parse_assignments(&arguments)?;
        let has_images =
            images.iter().all(|(_, image)| image.is_some_and(|image| !image.is_empty()));
        ensure!(has_images && !images.is_empty(), "expected CONTAINER=IMAGE after the objects");
        let change = |object: &mut Value| -> Result<&'static str> {
            for (name, image) in &images {
                matching_containers(object, name)?
                    .into_iter()
                    .for_each(|container| container["image"] = json!(image));
            }
            Ok("image updated")
        };
        let update =
            Update { flags: &self.flags, manager: FIELD_MANAGER, change: &change, unchanged: None };
        update.run(session, self.objects(session).await?).await
    }
}

/// The containers and init containers whose names match `pattern`, in which `*` is a wildcard.
/// Fails if there is none.
fn matching_containers<'a>(object: &'a mut Value, pattern: &str) -> Result<Vec<&'a mut Value>> {
    let matcher = Regex::new(&format!("^{}$", regex::escape(pattern).replace(r"\*", ".*")))?;
    let paths =
        ["/spec/jobTemplate/spec/template/spec", "/spec/template/spec", "/template/spec", "/spec"];
    let path = paths
        .into_iter()
        .find(|path| object.pointer(path).is_some_and(|spec| spec["containers"].is_array()));
    let path = path.with_context(|| format!("a {} has no pod template", text(&object["kind"])))?;
    let fields = object.pointer_mut(path).and_then(Value::as_object_mut).into_iter().flatten();
    let lists = fields.filter(|(name, _)| matches!(name.as_str(), "containers" | "initContainers"));
    let mut matching: Vec<_> =
        lists.filter_map(|(_, list)| list.as_array_mut()).flatten().collect();
    let names =
        matching.iter().map(|container| text(&container["name"])).collect::<Vec<_>>().join(", ");
    matching
        .retain(|container| container["name"].as_str().is_some_and(|name| matcher.is_match(name)));
    ensure!(
        !matching.is_empty(),
        "unable to find container named {pattern:?}; the containers are: {names}"
    );
    Ok(matching)
}

/// The flags of `set env`.
#[derive(clap::Args, Debug)]
pub struct Env {
    #[command(flatten)]
    workloads: WorkloadFlags,
    /// Name of the containers, with * as a wildcard
    #[arg(short, long, value_name = "PATTERN", default_value = "*")]
    containers: String,
    /// A variable to set; can be repeated
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Refer to each key of a ConfigMap or a Secret
    #[arg(long, value_name = "TYPE/NAME")]
    from: Option<String>,
    /// Only these keys of --from
    #[arg(long, value_delimiter = ',', requires = "from")]
    keys: Vec<String>,
    /// Prefix of the names that are set
    #[arg(long)]
    prefix: Option<String>,
    /// Replace existing values
    #[arg(
        long,
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true
    )]
    #[arg(default_value = "true", default_missing_value = "true", hide_possible_values = true)]
    overwrite: bool,
    /// Print the variables instead of changing them
    #[arg(long, conflicts_with = "output")]
    list: bool,
}

impl Env {
    async fn run(mut self, session: &Session) -> Result<ExitCode> {
        self.env.extend(self.workloads.selection.take_changes(is_assignment)?);
        let mut set = Vec::new();
        let mut removed = Vec::new();
        let prefix = self.prefix.as_deref().unwrap_or_default();
        for (name, value) in parse_assignments(&self.env)? {
            match value {
                Some("") => set.push(json!({"name": format!("{prefix}{name}")})),
                Some(value) => set.push(json!({"name": format!("{prefix}{name}"), "value": value})),
                None => removed.push(name),
            }
        }
        set.extend(self.variables_from_source(session, prefix).await?);
        ensure!(
            (set.is_empty() && removed.is_empty()) == self.list,
            "expected either --list, or at least one variable"
        );
        let (objects, errors) = self.workloads.objects(session).await?;
        if self.list {
            return objects
                .into_iter()
                .try_for_each(|object| self.print(object))
                .map(|()| error::report_all(&errors));
        }
        let change = |object: &mut Value| self.change(object, &set, &removed);
        let update = Update {
            flags: &self.workloads.flags,
            manager: FIELD_MANAGER,
            change: &change,
            unchanged: None,
        };
        update.run(session, (objects, errors)).await
    }

    /// The variables of `--from`.
    async fn variables_from_source(&self, session: &Session, prefix: &str) -> Result<Vec<Value>> {
        let Some(from) = &self.from else { return Ok(Vec::new()) };
        let (kind, name) = targets::split(from)?;
        let resource = session.resolve(kind).await?;
        let field = match resource.kind.as_str() {
            "ConfigMap" => "configMapKeyRef",
            "Secret" => "secretKeyRef",
            _ => bail!("--from must name a ConfigMap or a Secret"),
        };
        let data = session.get(&resource, &session.namespace, name).await?.value["data"].take();
        for key in &self.keys {
            ensure!(data.get(key).is_some(), "{from} has no key {key:?}");
        }
        let entries = data
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, _)| self.keys.is_empty() || self.keys.contains(key));
        let variables = entries.map(|(key, _)| {
            let variable = format!("{prefix}{}", key.to_uppercase().replace(['-', '.'], "_"));
            json!({"name": variable, "valueFrom": {field: {"name": name, "key": key}}})
        });
        Ok(variables.collect())
    }

    fn change(&self, object: &mut Value, set: &[Value], removed: &[&str]) -> Result<&'static str> {
        for container in matching_containers(object, &self.containers)? {
            let mut env = items(&container["env"]).to_vec();
            env.retain(|variable| !removed.contains(&text(&variable["name"])));
            for new in set {
                let name = text(&new["name"]);
                for old in env.iter_mut().filter(|old| old["name"] == name) {
                    ensure!(
                        self.overwrite || *old == *new,
                        "'{name}' already has a value, and --overwrite is false"
                    );
                    old.clone_from(new);
                }
                if !env.contains(new) {
                    env.push(new.clone());
                }
            }
            if env != items(&container["env"]) {
                container["env"] = env.into();
            }
        }
        Ok("env updated")
    }

    fn print(&self, mut object: Object) -> Result<()> {
        let title = format!("{} {}", object.resource.kind, object.name());
        for container in matching_containers(&mut object.value, &self.containers)? {
            output::line(format_args!("# {title}, container {}", text(&container["name"])))?;
            items(&container["env"]).iter().map(describe).try_for_each(output::line)?;
        }
        Ok(())
    }
}

fn describe(variable: &Value) -> String {
    let name = text(&variable["name"]);
    let Some((kind, source)) =
        variable["valueFrom"].as_object().and_then(|sources| sources.iter().next())
    else {
        return format!("{name}={}", text(&variable["value"]));
    };
    let field = |key: &str| text(&source[key]);
    match kind.as_str() {
        "configMapKeyRef" => {
            format!("# {name} from configmap {}, key {}", field("name"), field("key"))
        }
        "secretKeyRef" => format!("# {name} from secret {}, key {}", field("name"), field("key")),
        "fieldRef" => format!("# {name} from field path {}", field("fieldPath")),
        "resourceFieldRef" => format!("# {name} from resource field {}", field("resource")),
        _ => format!("# {name} from {kind} {source}"),
    }
}
