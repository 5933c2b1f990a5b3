//! The flags that several of the commands share.

use anyhow::{Error, Result, anyhow, ensure};
use kontiki_api::selector::LabelSelector;

use crate::{
    completion,
    manifest::{Files, Manifest},
    object::Object,
    session::Session,
    targets::{Query, Target, refuse_blank},
};

/// What an unknown field in a manifest causes.
#[derive(clap::ValueEnum, Clone, Copy, Debug)]
pub enum Validation {
    /// Fail
    #[value(alias = "true")]
    Strict,
    /// Drop the field with a warning
    Warn,
    /// Drop the field
    #[value(alias = "false")]
    Ignore,
}

impl Validation {
    /// The value of `WriteOptions.field_validation`.
    pub fn directive(self) -> &'static str {
        match self {
            Self::Strict => "Strict",
            Self::Warn => "Warn",
            Self::Ignore => "Ignore",
        }
    }
}

/// The manifests to write.
#[derive(clap::Args, Debug)]
#[command(about = None, long_about = None)]
pub struct Input {
    #[command(flatten)]
    files: Files,
    /// Only the objects whose labels match, such as app=web,tier!=cache
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,
    /// What an unknown field causes
    #[arg(long, value_enum, value_name = "MODE", default_value = "strict")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "strict")]
    pub validate: Validation,
}

impl Input {
    /// Reads the manifests that match the selector.
    pub fn read(&self) -> Result<Vec<Manifest>> {
        ensure!(!self.files.is_empty(), "must specify -f with a file, a directory, or - for standard input");
        refuse_blank("--selector", self.selector.as_deref())?;
        read_matching(&self.files, self.selector.as_deref())
    }
}

fn read_matching(files: &Files, selector: Option<&str>) -> Result<Vec<Manifest>> {
    let selector = selector.unwrap_or_default();
    let selector = LabelSelector::parse(selector).map_err(|error| anyhow!("invalid selector {selector:?}: {error}"))?;
    let mut manifests = files.read()?;
    manifests.retain(|manifest| selector.matches(&manifest.value["metadata"]["labels"]));
    Ok(manifests)
}

/// Existing objects, named by arguments or by manifests.
#[derive(clap::Args, Debug)]
#[command(about = None, long_about = None)]
pub struct Selection {
    /// TYPE NAME..., TYPE/NAME..., or TYPE with a selector
    #[arg(value_name = "OBJECT", add = completion::objects())]
    arguments: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Only the objects whose labels match, such as app=web,tier!=cache
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,
}

/// The flags that widen or narrow a [`Selection`].
#[derive(clap::Args, Debug, Default)]
#[command(about = None, long_about = None)]
pub struct Scope {
    /// All objects of the given types
    #[arg(long, conflicts_with_all = ["selector", "filename"])]
    pub all: bool,
    /// In all namespaces
    #[arg(short = 'A', long, conflicts_with = "filename")]
    pub all_namespaces: bool,
    /// Only the objects whose fields match, such as status.phase=Failed
    #[arg(long, value_name = "SELECTOR", conflicts_with_all = ["all", "filename"])]
    pub field_selector: Option<String>,
}

impl Selection {
    /// Resolves the selection. Returns the targets, and an error for each manifest that cannot be resolved.
    pub async fn targets(&self, session: &Session, scope: &Scope) -> Result<(Vec<Target>, Vec<Error>)> {
        if self.arguments.len() < 2 && !self.arguments.iter().any(|argument| argument.contains('/')) {
            refuse_blank("--selector", self.selector.as_deref())?;
            refuse_blank("--field-selector", scope.field_selector.as_deref())?;
        }
        if self.files.is_empty() {
            let query = Query {
                arguments: self.arguments.clone(),
                label_selector: self.selector.clone().unwrap_or_default(),
                field_selector: scope.field_selector.clone().unwrap_or_default(),
                all: scope.all,
                all_namespaces: scope.all_namespaces,
            };
            return Ok((session.targets(&query).await?, Vec::new()));
        }
        ensure!(
            self.arguments.is_empty(),
            "when paths or stdin are provided as input, you may not specify resource arguments as well"
        );
        let manifests = read_matching(&self.files, self.selector.as_deref())?;
        session.discovery().await?;
        let (mut targets, mut errors) = (Vec::new(), Vec::new());
        for manifest in manifests {
            match manifest.target(session).await {
                Ok(target) => targets.push(target),
                Err(error) => errors.push(error),
            }
        }
        Ok((targets, errors))
    }

    /// Returns the selected objects, and an error for each target that cannot be resolved or read.
    pub async fn objects(&self, session: &Session, scope: &Scope) -> Result<(Vec<Object>, Vec<Error>)> {
        let (targets, mut errors) = self.targets(session, scope).await?;
        let (objects, failures) = session.fetch_all(&targets).await;
        errors.extend(failures);
        Ok((objects, errors))
    }
}
