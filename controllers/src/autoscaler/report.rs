//! Reports the result of an autoscaler sync as events, conditions and status.

use jiff::Timestamp;
use kontiki_api::resources::HORIZONTAL_POD_AUTOSCALERS;
use kontiki_client::{Error, events::EventType};
use serde_json::{Value, json};

use super::{
    HorizontalPodAutoscaler,
    behavior::{Decision, Explanation},
};
use crate::{
    autoscaler::Context,
    conditional_write::write_status,
    model::{Condition, truncate_to_seconds},
    pod_control::reference,
};

/// The result of one sync.
#[derive(Default)]
pub struct SyncResult {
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
pub struct Reporter<'a> {
    pub conditions: Vec<Condition>,
    /// Start time of the sync.
    pub now: Timestamp,
    pub autoscaler: &'a HorizontalPodAutoscaler,
    pub context: &'a Context,
}

impl Reporter<'_> {
    pub fn record_event(&self, type_: EventType, reason: &str, message: String) {
        self.context.recorder.for_component("horizontal-pod-autoscaler").event(
            &reference(&self.autoscaler.metadata, HORIZONTAL_POD_AUTOSCALERS),
            type_,
            reason,
            message,
        );
    }

    pub fn set_condition(&mut self, kind: &str, is_true: bool, reason: &str, message: String) {
        Condition::set(&mut self.conditions, kind, is_true.into(), reason, message, self.now);
    }

    /// Sets the AbleToScale and ScalingLimited conditions from a decision.
    pub fn apply_decision(&mut self, decision: &Decision) {
        let Explanation { reason, message } = decision.stabilized.unwrap_or(Explanation {
            reason: "ReadyForNewScale",
            message: "recommended size matches current size",
        });
        self.set_condition("AbleToScale", true, reason, message.to_owned());
        match decision.limited {
            Some(Explanation { reason, message }) => {
                self.set_condition("ScalingLimited", true, reason, message.to_owned());
            }
            None => self.set_condition(
                "ScalingLimited",
                false,
                "DesiredWithinRange",
                "the desired count is within the acceptable range".to_owned(),
            ),
        }
    }

    /// Writes the status. Without an `outcome`, only the conditions change.
    pub async fn write(self, outcome: Option<SyncResult>) -> Result<(), Error> {
        let meta = &self.autoscaler.metadata;
        let mut status = json!({ "conditions": self.conditions });
        if let Some(outcome) = outcome {
            status["observedGeneration"] = json!(meta.generation);
            status["currentReplicas"] = json!(outcome.current);
            status["currentMetrics"] = json!(outcome.metrics);
            if let Some(desired) = outcome.desired {
                status["desiredReplicas"] = json!(desired);
            }
            if outcome.scaled {
                status["lastScaleTime"] = json!(truncate_to_seconds(self.now));
            }
        }
        write_status(
            self.context,
            HORIZONTAL_POD_AUTOSCALERS,
            meta,
            &self.autoscaler.status,
            &status,
        )
        .await
    }
}
