//! Reports the result of an autoscaler sync as events, conditions and status.

use jiff::Timestamp;
use kontiki_api::resources::HORIZONTAL_POD_AUTOSCALERS;
use kontiki_client::{Error, events::EventType};
use serde_json::{Value, json};

use super::{HorizontalPodAutoscaler, behavior::Decision};
use crate::{
    autoscaler::Context,
    conditional_write::write_status,
    model::{Condition, truncate_to_seconds},
    pod_control::reference,
};

/// The result of one sync.
#[derive(Default)]
pub struct Outcome {
    /// The target's `spec.replicas` before the sync.
    pub current: i64,
    /// The new `status.desiredReplicas`; `None` keeps the previous value.
    pub desired: Option<i64>,
    /// `status.currentMetrics`.
    pub metrics: Vec<Value>,
    /// Whether the target was scaled.
    pub scaled: bool,
}

/// Collects the conditions of one sync, and records its events.
pub struct Report<'a> {
    pub conditions: Vec<Condition>,
    /// Start time of the sync.
    pub now: Timestamp,
    pub autoscaler: &'a HorizontalPodAutoscaler,
    pub context: &'a Context,
}

impl Report<'_> {
    pub fn record_event(&self, type_: EventType, reason: &str, message: String) {
        self.context.recorder.by("horizontal-pod-autoscaler").event(
            &reference(&self.autoscaler.metadata, HORIZONTAL_POD_AUTOSCALERS),
            type_,
            reason,
            message,
        );
    }

    /// Sets a condition; `holds` is its status.
    pub fn set(&mut self, kind: &str, holds: bool, reason: &str, message: String) {
        Condition::set(&mut self.conditions, kind, holds.into(), reason, message, self.now);
    }

    /// Sets the AbleToScale and ScalingLimited conditions from a decision.
    pub fn apply_decision(&mut self, decision: &Decision) {
        let (reason, words) = decision
            .stabilized
            .unwrap_or(("ReadyForNewScale", "recommended size matches current size"));
        self.set("AbleToScale", true, reason, words.to_owned());
        match decision.limited {
            Some((reason, words)) => self.set("ScalingLimited", true, reason, words.to_owned()),
            None => self.set(
                "ScalingLimited",
                false,
                "DesiredWithinRange",
                "the desired count is within the acceptable range".to_owned(),
            ),
        }
    }

    /// Writes the status. Without an `outcome`, only the conditions change.
    pub async fn write(self, outcome: Option<Outcome>) -> Result<(), Error> {
        let meta = &self.autoscaler.metadata;
        let mut want = json!({ "conditions": self.conditions });
        if let Some(outcome) = outcome {
            want["observedGeneration"] = json!(meta.generation);
            want["currentReplicas"] = json!(outcome.current);
            want["currentMetrics"] = json!(outcome.metrics);
            if let Some(desired) = outcome.desired {
                want["desiredReplicas"] = json!(desired);
            }
            if outcome.scaled {
                want["lastScaleTime"] = json!(truncate_to_seconds(self.now));
            }
        }
        write_status(self.context, HORIZONTAL_POD_AUTOSCALERS, meta, &self.autoscaler.status, &want)
            .await
    }
}
