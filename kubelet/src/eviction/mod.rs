//! Eviction manager: evicts pods before the node runs out of memory or disk, and when they exceed
//! their storage limits.
//!
//! Every ten seconds it measures the node and its pods, sets the node's pressure conditions
//! ([`pressure`], pure), reclaims the leftovers of terminated pods and unused images, and evicts at
//! most one pod at a time ([`rank`] and [`limits`], pure). A signal that cannot be measured never
//! causes pressure.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction/>

mod limits;
mod measure;
mod pressure;
pub mod rank;
pub mod thresholds;

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use kontiki_client::events::{EventType, Recorder};
use tokio_util::sync::CancellationToken;

pub use self::{
    measure::processes,
    pressure::{Policy, SoftThreshold},
};
use self::{
    pressure::{Shortage, ThresholdState},
    rank::{EvictionMessage, PodUse},
};
use crate::{
    Options,
    health::{NodeHealth, Pressure},
    images::gc::Collector,
    metrics, node,
    pods::{Handle, model, model::Termination},
};

/// How often the node is measured.
const PERIOD: Duration = Duration::from_secs(10);
/// How long to wait for an evicted pod to terminate before choosing the next one.
const GONE_DEADLINE: Duration = Duration::from_secs(30);
/// The grace period for hard evictions, and the minimum for soft ones.
const GRACE: Duration = Duration::from_secs(1);

/// The eviction manager.
pub struct Manager<'a> {
    pub options: &'a Options,
    /// Receives the pressure conditions.
    pub health: &'a NodeHealth,
    pub pods: &'a Handle,
    pub recorder: &'a Recorder,
    /// Removes images.
    pub images: &'a Collector,
}

impl Manager<'_> {
    /// Runs until cancelled.
    pub async fn run(&self, cancel: CancellationToken) {
        let mut seen = ThresholdState::default();
        let work = async {
            self.pods.synced().await;
            loop {
                match self.synchronize(&mut seen).await {
                    Some(evicted) => self.until_gone(&evicted).await,
                    None => tokio::time::sleep(PERIOD).await,
                }
            }
        };
        tokio::select! {
            () = work => {}
            () = cancel.cancelled() => {}
        }
    }

    /// Evaluates the thresholds and limits once. Returns the evicted pod, if any.
    async fn synchronize(&self, seen: &mut ThresholdState) -> Option<PodUse> {
        let policy = &self.options.configuration.eviction;
        let (pressures, short) =
            seen.evaluate(policy, &measure::node(self.options).await, Timestamp::now());
        self.health.set_pressures(pressures);
        if let Some(evicted) = self.beyond_limits().await {
            return Some(evicted);
        }
        let worst = short.first()?;
        let text = format!("Attempting to reclaim {}", worst.signal.resource());
        self.recorder.event(
            &node::reference(&self.options.node_name),
            EventType::Warning,
            "EvictionThresholdMet",
            text,
        );
        if worst.signal.pressure() == Pressure::Disk {
            // Clean up terminated pods first, so that their images become unused.
            self.pods.clear_ended(self.options).await;
            self.images.free(self.options, self.pods, u64::MAX).await;
            let left = policy.shortages(&measure::node(self.options).await);
            if !left.iter().any(|shortage| shortage.threshold_id() == worst.threshold_id()) {
                return None;
            }
        }
        self.evict_for_shortage(worst).await
    }

    /// Evicts and returns a pod that exceeds an ephemeral storage limit, if any.
    async fn beyond_limits(&self) -> Option<PodUse> {
        for pod in self.pods.active().into_iter().filter(|pod| limits::has_limits(pod)) {
            let Some(used) = measure::pod(self.options, pod).await else { continue };
            if let Some(limits::Violation { signal, message }) = limits::exceeded(&used)
                && self.evict(
                    &used,
                    EvictionMessage { text: message, annotations: BTreeMap::new() },
                    GRACE,
                    false,
                )
            {
                metrics::evicted(signal);
                return Some(used);
            }
        }
        None
    }

    /// Evicts and returns the highest-ranked evictable pod for a shortage.
    async fn evict_for_shortage(&self, shortage: &Shortage) -> Option<PodUse> {
        let mut candidates = Vec::new();
        for pod in self.pods.active() {
            candidates.extend(measure::pod(self.options, pod).await);
        }
        rank::rank(&mut candidates, shortage.signal);
        let longest =
            if shortage.is_soft { self.options.configuration.eviction.grace_max } else { GRACE };
        let grace = |one: &PodUse| {
            let own = Duration::from_secs(model::grace_seconds(&one.pod).unsigned_abs());
            own.min(longest).max(GRACE)
        };
        let evicted = candidates
            .into_iter()
            .find(|one| self.evict(one, rank::eviction_message(shortage, one), grace(one), true));
        if evicted.is_some() {
            metrics::evicted(shortage.signal.name());
        } else {
            tracing::warn!(
                resource = shortage.signal.resource(),
                "an eviction threshold is met, but no pod can be evicted"
            );
        }
        evicted
    }

    /// Evicts a pod unless it is critical. Returns whether it was evicted.
    fn evict(
        &self,
        one: &PodUse,
        message: EvictionMessage,
        grace: Duration,
        is_disruption: bool,
    ) -> bool {
        let EvictionMessage { text: message, annotations } = message;
        if rank::is_critical(&one.pod) {
            return false;
        }
        tracing::warn!(pod = model::describe(&one.pod), message, "evicting a pod");
        self.recorder.annotated(
            &model::reference(&one.pod, None),
            EventType::Warning,
            "Evicted",
            message.clone(),
            annotations,
        );
        let reason = "Evicted".to_owned();
        self.pods.end(
            model::uid(&one.pod),
            Termination { reason, message, refused: false, grace: Some(grace), is_disruption },
        );
        true
    }

    async fn until_gone(&self, evicted: &PodUse) {
        let gone = async {
            while !self.pods.is_over(&evicted.pod) {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        // A pod that is slow to terminate must not block further evictions.
        let _ = tokio::time::timeout(GONE_DEADLINE, gone).await;
    }
}
