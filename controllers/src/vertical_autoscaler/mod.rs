//! The recommender and the updater of the Vertical Pod Autoscaler. The API server's admission
//! plugin sizes new pods.
//!
//! The recommender records usage from `metrics.k8s.io` (`history`), estimates requests from it
//! (`estimate`), and writes the autoscaler's status and checkpoints. The updater decides which
//! running pods to resize or evict (`plan`). Both are inactive while the upstream VPA components
//! are installed (`standby`). Without a VerticalPodAutoscaler, the only cost is one watch.
//! <https://kubernetes.io/docs/concepts/workloads/autoscaling/vertical-pod-autoscale/>

mod budget;
mod checkpoint;
mod estimate;
mod histogram;
mod history;
mod plan;
mod pods;
mod recommender;
mod settings;
mod standby;
mod updater;

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::{BoxFuture, join_all};
use kontiki_client::{
    events::{EventType, ObjectReference},
    reflector::{Change, ObjectKey, Reflector, ReflectorOptions},
};
use kontiki_vpa::{AUTOSCALERS, api::Autoscaler};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

pub use self::settings::{ResourceSettings, Settings};
use self::{history::History, standby::Standby};
use crate::{context::context, run};

context!(
    Context reads pods, autoscalers,
    replica_sets, replication_controllers, deployments, daemon_sets, stateful_sets, jobs, cron_jobs
);

/// How often an unchanged warning is repeated: well within an event's lifetime of an hour.
const WARNING_INTERVAL: Duration = Duration::from_mins(30);

/// The state of the recommender and the updater during one term of leadership.
struct Controller {
    context: Arc<Context>,
    settings: Settings,
    /// Not a shared informer: the CRD can be absent, in which case controllers that wait for the
    /// cache to sync would never start.
    autoscalers: Reflector<Autoscaler>,
    standby: Arc<Standby>,
    histories: Mutex<HashMap<ObjectKey, AutoscalerHistory>>,
    evictions: Mutex<HashMap<ObjectKey, updater::LastEviction>>,
    warnings: Mutex<HashMap<ObjectKey, Warnings>>,
}

struct AutoscalerHistory {
    /// The autoscaler's UID. A recreated autoscaler does not inherit the history.
    uid: String,
    history: History,
}

/// The last warning of each reason.
type Warnings = HashMap<&'static str, RecordedWarning>;

struct RecordedWarning {
    message: String,
    recorded_at: Instant,
}

/// Starts the recommender and the updater, unless the autoscaler is disabled.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let Some(settings) = context.options.vertical_autoscaler.clone() else {
        return Box::pin(async {});
    };
    let [recommendations, updates, standby_queue] =
        ["vpa_recommender", "vpa_updater", "vpa_standby"].map(run::queue);
    let standby = Standby::watch(context, &standby_queue);
    let (autoscalers, prepared) = Reflector::prepare(
        context.client().clone(),
        AUTOSCALERS,
        ReflectorOptions::default(),
        crate::indexers::no_keys,
    );
    let controller = Arc::new(Controller {
        context: Arc::clone(context),
        settings,
        autoscalers,
        standby,
        histories: Mutex::default(),
        evictions: Mutex::default(),
        warnings: Mutex::default(),
    });
    let workers = [
        run::controller(
            &controller,
            &recommendations,
            "vpa_recommender",
            cancel.clone(),
            recommender::reconcile,
        ),
        run::controller(&controller, &updates, "vpa_updater", cancel.clone(), updater::reconcile),
        run::controller(
            &controller,
            &standby_queue,
            "vpa_standby",
            cancel.clone(),
            standby::reconcile,
        ),
    ];
    Box::pin(async move {
        let enqueue = move |change: &Change<Autoscaler>| {
            let version = |autoscaler: &Arc<Autoscaler>| {
                (autoscaler.metadata.uid.clone(), autoscaler.metadata.generation)
            };
            if change.old.as_ref().map(version) != change.new.as_ref().map(version) {
                recommendations.add(change.key.clone());
            }
            // Enqueue only new autoscalers. Afterwards the updater requeues the key at its own
            // interval, which paces evictions.
            if change.old.is_none() {
                updates.add(change.key.clone());
            }
        };
        prepared.start(enqueue, cancel.clone());
        // Wait for the cache to sync: a partial list could lack the autoscaler that controls a pod.
        if cancel.run_until_cancelled(controller.autoscalers.synced()).await.is_some() {
            join_all(workers).await;
        }
    })
}

impl Controller {
    /// Records a warning event, unless an identical warning was recorded within `WARNING_INTERVAL`.
    /// Repeats would use up the autoscaler's event rate limit.
    fn warn(&self, autoscaler: &Autoscaler, reason: &'static str, message: String) {
        let mut by_autoscaler = self.warnings.lock();
        let warnings = by_autoscaler.entry(key(autoscaler)).or_default();
        if warnings.get(reason).is_none_or(|last| {
            last.message != message || last.recorded_at.elapsed() >= WARNING_INTERVAL
        }) {
            self.context.recorder.for_component("vertical-pod-autoscaler").event(
                &reference(autoscaler),
                EventType::Warning,
                reason,
                &message,
            );
            warnings.insert(reason, RecordedWarning { message, recorded_at: Instant::now() });
        }
    }
}

fn key(autoscaler: &Autoscaler) -> ObjectKey {
    ObjectKey::new(&autoscaler.metadata.namespace, &autoscaler.metadata.name)
}

fn reference(autoscaler: &Autoscaler) -> ObjectReference {
    ObjectReference {
        api_version: AUTOSCALERS.api_version(),
        kind: AUTOSCALERS.kind.to_owned(),
        namespace: autoscaler.metadata.namespace.clone(),
        name: autoscaler.metadata.name.clone(),
        uid: autoscaler.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}
