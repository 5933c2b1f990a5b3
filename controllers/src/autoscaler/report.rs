//! Reports the result of an autoscaler sync as events, conditions and status.

use jiff::Timestamp;
use kontiki_api::resources::HORIZONTAL_POD_AUTOSCALERS;
use kontiki_client::{Error, events::EventType};
use serde_json::{Value, json};

use super::{HorizontalPodAutoscaler, behavior::Decision};
use crate::{
    autoscaler::Context,
    conditional_write::write_status,
    model::{Condition, second},
    pod_control::reference,
};

/// What came of a look.
#[derive(Default)]
pub struct Outcome {
    /// Replicas that the target was asked to have.
    pub current: i64,
    /// Replicas that it is asked to have now; as before where nothing is known.
    pub desired: Option<i64>,
    /// What is told of the metrics.
    pub metrics: Vec<Value>,
    /// Whether the target was scaled.
    pub scaled: bool,
}

/// What is told of a look.
pub struct Report<'a> {
    /// Conditions.
    pub conditions: Vec<Condition>,
    /// The time.
    pub now: Timestamp,
    /// The autoscaler.
    pub autoscaler: &'a HorizontalPodAutoscaler,
    /// Where it is written and told.
    pub context: &'a Context,
}

impl Report<'_> {
    /// Records an event.
    pub fn record_event(&self, type_: EventType, reason: &str, message: String) {
        self.context.recorder.by("horizontal-pod-autoscaler").event(
            &reference(&self.autoscaler.metadata, HORIZONTAL_POD_AUTOSCALERS),
            type_,
            reason,
            message,
        );
    }

    /// Sets a condition.
    pub fn set(&mut self, kind: &str, holds: bool, reason: &str, message: String) {
        Condition::set(&mut self.conditions, kind, if holds { "True" } else { "False" }, reason, message, self.now);
    }

    /// Sets what a decision says of itself.
    pub fn follow(&mut self, decision: &Decision) {
        let (reason, words) = decision.stabilized.unwrap_or(("ReadyForNewScale", "recommended size matches current size"));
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

    /// Writes the status.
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
                want["lastScaleTime"] = json!(second(self.now));
            }
        }
        write_status(self.context, HORIZONTAL_POD_AUTOSCALERS, meta, &self.autoscaler.status, &want).await.map(drop)
    }
}
