//! `kontiki taint`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use kontiki_api::{
    names,
    object::meta,
    taint::{NO_EXECUTE, NO_SCHEDULE, Taint},
};
use serde_json::{Value, json};

use super::{Update, is_assignment, validate};
use crate::{
    changes::flags::{Scope, Selection, WriteFlags},
    object::items,
    session::Session,
};

const EFFECTS: [&str; 3] = [NO_SCHEDULE, "PreferNoSchedule", NO_EXECUTE];

/// The flags of `taint`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// All nodes
    #[arg(long, conflicts_with_all = ["selector", "filename"])]
    all: bool,
    /// Replace a taint that has the same key and effect
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    flags: WriteFlags,
}

impl Arguments {
    pub async fn run(mut self, session: &Session) -> Result<ExitCode> {
        let mut added = Vec::new();
        let mut removed = Vec::new();
        for argument in self
            .selection
            .take_changes(|argument| is_assignment(argument) || argument.contains(':'))?
        {
            match argument.strip_suffix('-') {
                Some(taint) => removed.push(parse(taint, true)?),
                None => added.push(parse(&argument, false)?),
            }
        }
        ensure!(!added.is_empty() || !removed.is_empty(), "at least one taint update is required");
        let (objects, errors) =
            self.selection.objects(session, &Scope { all: self.all, ..Scope::default() }).await?;
        ensure!(
            objects.iter().all(|object| object.resource.is("", "Node")),
            "only nodes can be tainted"
        );
        let change = |node: &mut Value| self.change(node, &added, &removed);
        let update = Update {
            flags: &self.flags,
            manager: "kubectl-taint",
            change: &change,
            unchanged: Some("modified"),
        };
        update.run(session, (objects, errors)).await
    }

    fn change(&self, node: &mut Value, added: &[Taint], removed: &[Taint]) -> Result<&'static str> {
        let mut kept = items(&node["spec"]["taints"]).to_vec();
        let mut remove = |taint: &Taint| {
            let count = kept.len();
            kept.retain(|old| {
                old["key"] != taint.key
                    || (!taint.effect.is_empty() && old["effect"] != taint.effect)
            });
            kept.len() < count
        };
        for taint in removed {
            ensure!(remove(taint), "taint {:?} not found", taint.key);
        }
        for taint in added {
            let name = meta::name(node);
            let key = &taint.key;
            ensure!(
                !remove(taint) || self.overwrite,
                "node {name} already has {key} taint(s) with same effect(s) and --overwrite is \
                 false"
            );
        }
        node["spec"]["taints"] = added.iter().map(|taint| json!(taint)).chain(kept).collect();
        Ok(match (self.overwrite, added, removed) {
            (false, _, []) => "tainted",
            (false, [], _) => "untainted",
            _ => "modified",
        })
    }
}

/// Parses `KEY[=VALUE]:EFFECT`. A removal may be a key alone, which matches every effect.
fn parse(text: &str, is_removal: bool) -> Result<Taint> {
    let (pair, effect) = text.split_once(':').unwrap_or((text, ""));
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    let is_valid = EFFECTS.contains(&effect) || (is_removal && key == text);
    ensure!(
        is_valid,
        "invalid taint {text:?}: expected KEY[=VALUE]:EFFECT with one of {}",
        EFFECTS.join(", ")
    );
    validate(key, names::qualified_name)?;
    validate(value, names::label_value)?;
    Ok(Taint { value: value.to_owned(), ..Taint::new(key, effect) })
}
