//! `--wait`: watches the applied workloads until all are ready or one fails, and diagnoses stuck
//! ones.

use std::{collections::HashMap, time::Duration};

use anyhow::{Context, Error, Result, anyhow};
use futures::{StreamExt, stream};
use kontiki_api::resources::{EVENTS, PODS};
use kontiki_client::grpc::Change;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use super::{diagnosis, display::ProgressDisplay};
use crate::{
    changes::{
        readiness::{self, State},
        requests,
    },
    discovery::ResourceType,
    object::Object,
    session::Session,
    targets::Target,
};

/// How long changed workloads must stay ready. A container without a readiness probe is ready until
/// it crashes.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(2);
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of workloads diagnosed per interval. Each costs a List of its pods.
const DIAGNOSES_MAX: usize = 20;

struct Workload {
    applied: Object,
    live: Object,
    state: State,
    cause: Option<String>,
    diagnosed_at: Option<Instant>,
}

impl Workload {
    fn is_ready(&self) -> bool {
        matches!(self.state, State::Ready(_))
    }

    fn describe(&self) -> String {
        match (&self.state, &self.cause) {
            (State::Ready(text), _) => format!("ready ({text})"),
            (State::Pending(text) | State::Failed(text), None) => text.clone(),
            (State::Pending(text) | State::Failed(text), Some(cause)) => format!("{text}; {cause}"),
        }
    }

    fn observe(&mut self, live: Option<Object>) {
        // The result of a Job is final, even if its TTL then deletes it.
        if self.applied.resource.kind == "Job" && !matches!(self.state, State::Pending(_)) {
            return;
        }
        self.state = readiness::state(&self.applied.value, live.as_ref().map(|live| &live.value));
        if self.is_ready() {
            self.cause = None;
        }
        if let Some(live) = live {
            self.live = live;
        }
    }
}

/// One watch of the workloads of a resource in a namespace.
struct Watch {
    target: Target,
    /// Indexes into [`Progress::workloads`].
    index_by_name: HashMap<String, usize>,
}

struct Progress {
    workloads: Vec<Workload>,
    watches: Vec<Watch>,
    display: ProgressDisplay,
}

/// Returns one error for each workload that failed or was not ready in time.
pub async fn wait(
    session: &Session,
    applied: Vec<Object>,
    has_changed: bool,
    timeout: Option<Duration>,
) -> Vec<Error> {
    if applied.is_empty() {
        return Vec::new();
    }
    let mut progress = Progress::new(applied, &session.namespace);
    let settle_time = if has_changed { SETTLE_TIME } else { Duration::ZERO };
    let limit = timeout.unwrap_or(Duration::MAX);
    let has_timed_out =
        match tokio::time::timeout(limit, progress.watch_until_settled(session, settle_time)).await
        {
            Ok(Err(error)) => return vec![error],
            result => result.is_err(),
        };
    progress.diagnose(session).await;
    progress.show();
    let error = |workload: &Workload| {
        let name = display_name(&workload.applied, &session.namespace);
        let description = workload.describe();
        match workload.state {
            State::Failed(_) => Some(anyhow!("{name} failed: {description}")),
            State::Pending(_) if has_timed_out => {
                Some(anyhow!("{name} is not ready after {limit:?}: {description}"))
            }
            State::Pending(_) | State::Ready(_) => None,
        }
    };
    progress.workloads.iter().filter_map(error).collect()
}

/// Formats an object as `kind/name`, adding the namespace unless it is `default_namespace`.
pub fn display_name(object: &Object, default_namespace: &str) -> String {
    match object.namespace() {
        namespace if namespace.is_empty() || namespace == default_namespace => object.reference(),
        namespace => format!("{} in {namespace}", object.reference()),
    }
}

impl Progress {
    fn new(mut applied: Vec<Object>, default_namespace: &str) -> Self {
        // If several manifests define the same object, the last one wins.
        let last: HashMap<String, usize> = applied
            .iter()
            .enumerate()
            .map(|(index, object)| (object.uid().to_owned(), index))
            .collect();
        let mut indexes = 0..;
        applied.retain(|object| last.get(object.uid()).copied() == indexes.next());
        let watch = |indexes: Vec<usize>| {
            let first = &applied[indexes[0]];
            let name = (indexes.len() == 1).then(|| first.name().to_owned());
            let index_by_name = indexes
                .into_iter()
                .map(|index| (applied[index].name().to_owned(), index))
                .collect();
            let target = Target { name, ..Target::all(&first.resource, first.namespace()) };
            Watch { target, index_by_name }
        };
        let watches = requests::group_by_resource(&applied).into_iter().map(watch).collect();
        let display = ProgressDisplay::new(
            applied.iter().map(|object| display_name(object, default_namespace)).collect(),
        );
        let workload = |applied: Object| Workload {
            live: applied.clone(),
            applied,
            state: State::Pending(String::new()),
            cause: None,
            diagnosed_at: None,
        };
        Self { workloads: applied.into_iter().map(workload).collect(), watches, display }
    }

    /// Returns when a workload has failed, or all have been ready for `settle_time`.
    async fn watch_until_settled(
        &mut self,
        session: &Session,
        settle_time: Duration,
    ) -> Result<()> {
        let watches = self.watches.iter().enumerate().map(|(index, Watch { target, .. })| {
            session.client.list_and_watch(target.list_request()).map(move |change| (index, change))
        });
        let mut changes = stream::select_all(watches);
        let mut ready_since = None;
        let mut next_diagnosis = Instant::now() + DIAGNOSIS_INTERVAL;
        while !self.workloads.iter().any(|workload| matches!(workload.state, State::Failed(_))) {
            ready_since = self
                .workloads
                .iter()
                .all(Workload::is_ready)
                .then(|| ready_since.unwrap_or_else(Instant::now));
            tokio::select! {
                change = changes.next() => {
                    let (watch, change) = change.context("the watch of the workloads ended")?;
                    self.record(watch, change.context("cannot watch the workloads")?)?;
                }
                () = sleep_until(ready_since.map_or(next_diagnosis, |since| since + settle_time)) => {
                    if ready_since.is_some() {
                        break;
                    }
                    self.diagnose(session).await;
                    self.show();
                    next_diagnosis = Instant::now() + DIAGNOSIS_INTERVAL;
                }
            }
        }
        Ok(())
    }

    fn record(&mut self, watch: usize, change: Change) -> Result<()> {
        let Watch { target, index_by_name } = &self.watches[watch];
        let decode = |item| Object::decode(&target.resource, item);
        let mut observed = Vec::new();
        match &change {
            Change::Listed(items) => {
                let listed = items
                    .iter()
                    .map(|item| decode(item).map(|live| (live.name().to_owned(), live)));
                let mut listed = listed.collect::<Result<HashMap<_, _>>>()?;
                observed.extend(
                    index_by_name.iter().map(|(name, index)| (*index, listed.remove(name))),
                );
                observed.sort_by_key(|(index, _)| *index);
            }
            Change::Applied(item) | Change::Deleted(item) => {
                let live = decode(item)?;
                let index = index_by_name.get(live.name()).copied();
                observed
                    .extend(index.map(|index| {
                        (index, matches!(change, Change::Applied(_)).then_some(live))
                    }));
            }
        }
        for (index, live) in observed {
            self.workloads[index].observe(live);
            self.show_row(index);
        }
        Ok(())
    }

    fn show(&mut self) {
        (0..self.workloads.len()).for_each(|index| self.show_row(index));
    }

    fn show_row(&mut self, index: usize) {
        let workload = &self.workloads[index];
        let symbol = match workload.state {
            State::Ready(_) => Some("✓"),
            State::Failed(_) => Some("✗"),
            State::Pending(_) => None,
        };
        self.display.set(index, symbol, workload.describe());
    }

    /// Diagnoses up to `DIAGNOSES_MAX` unready workloads: failed workloads first, then the least
    /// recently diagnosed. If a read fails, the previous cause is kept.
    async fn diagnose(&mut self, session: &Session) {
        let mut unready: Vec<&mut Workload> =
            self.workloads.iter_mut().filter(|workload| !workload.is_ready()).collect();
        unready.sort_by_key(|workload| {
            (matches!(workload.state, State::Pending(_)), workload.diagnosed_at)
        });
        let diagnose = async {
            let mut events = HashMap::new();
            for workload in unready.into_iter().take(DIAGNOSES_MAX) {
                workload.diagnosed_at = Some(Instant::now());
                let live = &workload.live;
                let namespace = workload.live.namespace().to_owned();
                if !events.contains_key(&namespace) {
                    events
                        .insert(namespace.clone(), list_warning_events(session, &namespace).await);
                }
                let pods = match live.resource.kind.as_str() {
                    "Pod" => vec![live.clone()],
                    _ => requests::list_selected(session, live, &ResourceType::builtin(&PODS))
                        .await
                        .unwrap_or_default(),
                };
                let pods: Vec<Value> = pods.into_iter().map(|pod| pod.value).collect();
                // Keep the previous cause, because a crash-looping container reports no error while
                // it is briefly running.
                workload.cause = diagnosis::cause(&live.value, &pods, &events[&namespace])
                    .or(workload.cause.take());
            }
        };
        drop(tokio::time::timeout(DIAGNOSIS_TIMEOUT, diagnose).await);
    }
}

/// The warning events of a namespace; none if they cannot be read.
pub async fn list_warning_events(session: &Session, namespace: &str) -> Vec<Value> {
    let target = Target {
        field_selector: "type=Warning".to_owned(),
        ..Target::all(&ResourceType::builtin(&EVENTS), namespace)
    };
    session
        .list(&target)
        .await
        .map(|list| list.items.into_iter().map(|event| event.value).collect())
        .unwrap_or_default()
}
