//! Reinvocation: the second round of the mutating phase.
//!
//! If a webhook or policy changed the object, every plugin runs once more, because earlier plugins
//! have not seen the change. A webhook or policy itself is reinvoked only if its
//! `reinvocationPolicy` is `IfNeeded`, it was invoked in the first round, and the object has
//! changed since.
//! <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/#reinvocation-policy>

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

/// Reinvocation state of one admission attempt.
#[derive(Debug, Default)]
pub struct Rounds {
    is_second: bool,
    is_changed: bool,
    hooks: BTreeMap<&'static str, Hooks>,
}

/// Reinvocation state of one plugin's webhooks or policies.
#[derive(Debug, Default)]
pub struct Hooks {
    /// 0 for the first round, 1 for reinvocation.
    pub round: usize,
    is_changed: bool,
    /// `IfNeeded` hooks that have been invoked since the object last changed.
    waiting: HashSet<String>,
    /// `IfNeeded` hooks to reinvoke, because the object changed after they ran.
    due: HashSet<String>,
    /// The plugin's output, saved to detect later changes if `waiting` is not empty.
    left: Option<Value>,
}

impl Hooks {
    /// Whether the named hook runs in this round.
    pub fn should_invoke(&self, name: &str) -> bool {
        self.round == 0 || self.due.contains(name)
    }

    /// Records that a hook changed the object.
    pub fn changed(&mut self) {
        self.is_changed = true;
        self.due.extend(self.waiting.drain());
    }

    /// Registers a hook for reinvocation if the object changes later.
    pub fn wait(&mut self, name: String) {
        self.waiting.insert(name);
    }
}

impl Rounds {
    /// Starts the second round if one is needed, and returns whether it did.
    pub fn start_second_round(&mut self) -> bool {
        let goes_on = self.is_changed && !self.is_second;
        self.is_second = goes_on;
        goes_on
    }

    /// Takes a plugin's state before it runs, accounting for changes made by other plugins.
    pub fn begin(&mut self, plugin: &'static str, object: &Value) -> Hooks {
        let mut hooks = self.hooks.remove(plugin).unwrap_or_default();
        hooks.round = usize::from(self.is_second);
        if hooks.left.take().is_some_and(|left| left != *object) {
            hooks.due.extend(hooks.waiting.drain());
        }
        hooks
    }

    /// Stores a plugin's state after it has run.
    pub fn end(&mut self, plugin: &'static str, mut hooks: Hooks, object: &Value) {
        self.is_changed |= hooks.is_changed;
        hooks.left = (!hooks.waiting.is_empty()).then(|| object.clone());
        self.hooks.insert(plugin, hooks);
    }
}
