//! Evaluates a Job's pod failure policy and success policy. No I/O.

use serde::Deserialize;

use super::{Job, indexes::Indexes};
use crate::model::{ConditionStatus, ContainerStatus, Pod, open_enum};

/// A Job's `podFailurePolicy`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct FailurePolicy {
    /// The first matching rule applies.
    pub rules: Vec<FailureRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FailureRule {
    pub action: FailureAction,
    pub on_exit_codes: Option<ExitCodes>,
    pub on_pod_conditions: Vec<ConditionPattern>,
}

open_enum! {
    FailureAction { FailJob, FailIndex, Ignore, Count }
}

open_enum! {
    ExitCodeOperator { In, NotIn }
}

/// A requirement on container exit codes.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExitCodes {
    /// If absent, the rule applies to all containers.
    pub container_name: Option<String>,
    pub operator: ExitCodeOperator,
    pub values: Vec<i64>,
}

/// A pod condition to match.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ConditionPattern {
    pub r#type: String,
    pub status: ConditionStatus,
}

/// Lets an indexed Job succeed before all its indexes have succeeded.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct SuccessPolicy {
    /// The Job succeeds if any rule matches.
    pub rules: Vec<SuccessRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SuccessRule {
    /// The indexes to consider; all if absent.
    pub succeeded_indexes: Option<String>,
    /// How many of `succeeded_indexes` must succeed; all if absent.
    pub succeeded_count: Option<i64>,
}

/// The action that the policy prescribes for a failed pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureDecision {
    /// Count the failure towards the backoff limit.
    Count,
    /// Do not count the failure.
    Ignore,
    /// Count the failure and fail the index.
    FailIndex,
    /// Count the failure and fail the Job with this message.
    FailJob(String),
}

impl ExitCodes {
    fn find_match<'a>(&self, pod: &'a Pod) -> Option<(&'a ContainerStatus, i64)> {
        let statuses =
            pod.status.container_statuses.iter().chain(&pod.status.init_container_statuses);
        let named = statuses
            .filter(|status| self.container_name.as_ref().is_none_or(|name| *name == status.name));
        let finished =
            named.filter_map(|status| Some((status, status.state.terminated.as_ref()?.exit_code)));
        let matches = |code: i64| match self.operator {
            ExitCodeOperator::In => self.values.contains(&code),
            ExitCodeOperator::NotIn => !self.values.contains(&code),
            ExitCodeOperator::Other(_) => false,
        };
        let mut matching = finished.filter(|(_, code)| *code != 0 && matches(*code));
        matching.next()
    }
}

/// Applies the first rule that matches a failed pod. Defaults to `Count`.
pub fn evaluate(policy: Option<&FailurePolicy>, pod: &Pod) -> FailureDecision {
    let namespace = &pod.metadata.namespace;
    let name = &pod.metadata.name;
    for (index, rule) in policy.into_iter().flat_map(|policy| &policy.rules).enumerate() {
        let action = &rule.action;
        let message = if let Some(codes) = &rule.on_exit_codes {
            codes.find_match(pod).map(|(container, code)| {
                let container = &container.name;
                format!(
                    "Container {container} for pod {namespace}/{name} failed with exit code \
                     {code} matching {action} rule at index {index}"
                )
            })
        } else {
            let matches = |type_: &str, status: &ConditionStatus| {
                rule.on_pod_conditions
                    .iter()
                    .any(|pattern| pattern.r#type == type_ && pattern.status == *status)
            };
            let matching_condition = pod
                .status
                .conditions
                .iter()
                .find(|condition| matches(&condition.r#type, &condition.status));
            matching_condition.map(|condition| {
                format!(
                    "Pod {namespace}/{name} has condition {} matching {action} rule at index \
                     {index}",
                    condition.r#type
                )
            })
        };
        let Some(message) = message else { continue };
        return match action {
            FailureAction::Ignore => FailureDecision::Ignore,
            FailureAction::FailIndex => FailureDecision::FailIndex,
            FailureAction::FailJob => FailureDecision::FailJob(message),
            FailureAction::Count | FailureAction::Other(_) => FailureDecision::Count,
        };
    }
    FailureDecision::Count
}

/// The position of the first success rule that is satisfied.
pub fn matching_success_rule(job: &Job, completions: i64, succeeded: &Indexes) -> Option<usize> {
    let policy = job.spec.success_policy.as_ref().filter(|_| !succeeded.is_empty())?;
    policy.rules.iter().position(|rule| {
        let Some(indexes) = &rule.succeeded_indexes else {
            return rule.succeeded_count.is_some_and(|count| succeeded.len() >= count);
        };
        let required = Indexes::parse(indexes, completions);
        let matched = required.intersection_len(succeeded);
        !required.is_empty()
            && (matched == required.len()
                || rule.succeeded_count.is_some_and(|count| matched >= count))
    })
}
