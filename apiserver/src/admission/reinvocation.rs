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
pub struct ReinvocationContext {
    is_second_round: bool,
    object_changed: bool,
    plugins: BTreeMap<&'static str, ReinvocationState>,
}

/// Reinvocation state of one plugin's webhooks or policies.
#[derive(Debug, Default)]
pub struct ReinvocationState {
    /// 0 for the first round, 1 for reinvocation.
    pub round: usize,
    object_changed: bool,
    /// `IfNeeded` hooks that have been invoked since the object last changed.
    previously_invoked: HashSet<String>,
    /// `IfNeeded` hooks to reinvoke, because the object changed after they ran.
    to_reinvoke: HashSet<String>,
    /// The plugin's output, saved to detect later changes if `previously_invoked` is not empty.
    last_output: Option<Value>,
}

impl ReinvocationState {
    /// Whether the named hook runs in this round.
    pub fn should_invoke(&self, name: &str) -> bool {
        self.round == 0 || self.to_reinvoke.contains(name)
    }

    /// Records that a hook changed the object.
    pub fn record_change(&mut self) {
        self.object_changed = true;
        self.to_reinvoke.extend(self.previously_invoked.drain());
    }

    /// Registers a hook for reinvocation if the object changes later.
    pub fn add_reinvocable(&mut self, name: String) {
        self.previously_invoked.insert(name);
    }
}

impl ReinvocationContext {
    /// Starts the second round if one is needed, and returns whether it did.
    pub fn start_second_round(&mut self) -> bool {
        let should_reinvoke = self.object_changed && !self.is_second_round;
        self.is_second_round = should_reinvoke;
        should_reinvoke
    }

    /// Takes a plugin's state before it runs, accounting for changes made by other plugins.
    pub fn take_state(&mut self, plugin: &'static str, object: &Value) -> ReinvocationState {
        let mut state = self.plugins.remove(plugin).unwrap_or_default();
        state.round = usize::from(self.is_second_round);
        if state.last_output.take().is_some_and(|last_output| last_output != *object) {
            state.to_reinvoke.extend(state.previously_invoked.drain());
        }
        state
    }

    /// Stores a plugin's state after it has run.
    pub fn store_state(
        &mut self,
        plugin: &'static str,
        mut state: ReinvocationState,
        object: &Value,
    ) {
        self.object_changed |= state.object_changed;
        state.last_output = (!state.previously_invoked.is_empty()).then(|| object.clone());
        self.plugins.insert(plugin, state);
    }
}
