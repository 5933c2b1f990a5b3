//! Reinvocation: the second round of the mutating phase.
//!
//! If a webhook or policy changed the object, every plugin runs once more, because earlier plugins have not seen the change. A
//! webhook or policy itself is reinvoked only if its `reinvocationPolicy` is `IfNeeded`, it was invoked in the first round, and
//! the object has changed since.
//! <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/#reinvocation-policy>

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

/// How far an attempt to admit an object is.
#[derive(Debug, Default)]
pub struct Rounds {
    is_second: bool,
    is_changed: bool,
    hooks: BTreeMap<&'static str, Hooks>,
}

/// What became so far of the webhooks, or the policies, that one plugin asks.
#[derive(Debug, Default)]
pub struct Hooks {
    /// 0, or 1 where they are asked again.
    pub round: usize,
    is_changed: bool,
    /// Those that want to see what others change, and have seen the object as it is.
    waiting: HashSet<String>,
    /// Those of them for which it has changed since.
    due: HashSet<String>,
    /// The object as the plugin left it, if somebody waits.
    left: Option<Value>,
}

impl Hooks {
    /// Whether one is asked in this round.
    pub fn has_say(&self, name: &str) -> bool {
        self.round == 0 || self.due.contains(name)
    }

    /// One has changed the object.
    pub fn changed(&mut self) {
        self.is_changed = true;
        self.due.extend(self.waiting.drain());
    }

    /// One wants to be asked again if the object changes from now on.
    pub fn wait(&mut self, name: String) {
        self.waiting.insert(name);
    }
}

impl Rounds {
    /// Whether the plugins are to be asked again; they are in the second round then.
    pub fn go_on(&mut self) -> bool {
        let goes_on = self.is_changed && !self.is_second;
        self.is_second = goes_on;
        goes_on
    }

    /// What a plugin knows of its hooks when its turn comes.
    pub fn begin(&mut self, plugin: &'static str, object: &Value) -> Hooks {
        let mut hooks = self.hooks.remove(plugin).unwrap_or_default();
        hooks.round = usize::from(self.is_second);
        if hooks.left.take().is_some_and(|left| left != *object) {
            hooks.due.extend(hooks.waiting.drain());
        }
        hooks
    }

    /// Takes back what it knows when it has asked them.
    pub fn end(&mut self, plugin: &'static str, mut hooks: Hooks, object: &Value) {
        self.is_changed |= hooks.is_changed;
        hooks.left = (!hooks.waiting.is_empty()).then(|| object.clone());
        self.hooks.insert(plugin, hooks);
    }
}
