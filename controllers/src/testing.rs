//! A fake in-memory API server, for tests that run controllers and check the result.
//!
//! It accepts every write: there is no defaulting, validation or conflict detection.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use kontiki_api::{decode::FieldValidation, patch::PatchType, registry, status::Status};
use kontiki_client::{
    Client, Error,
    transport::{ResponseBody, Transport},
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use tokio::sync::RwLock;
use tokio_util::sync::CancellationToken;

use crate::{
    Options,
    context::{self, Controller, ControllerContext},
    metrics,
    node_lifecycle::EvictionRates,
    run,
};

/// Timeout for a test's condition, in virtual time: the paused clock advances whenever all tasks
/// are idle.
const TIMEOUT: Duration = Duration::from_secs(150);

/// Metrics are process-wide, so a test that checks them takes the write lock to exclude all other
/// controller tests.
static METRICS: RwLock<()> = RwLock::const_new(());

/// Runs controllers on these objects until the metrics contain each of `lines`, with values
/// relative to the start of the call. Returns the metrics text after the controllers have stopped.
pub async fn run_until_metrics_match(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    lines: &[&str],
) -> String {
    let mut registry = Registry::default();
    metrics::register(&mut registry);
    let exposition = || kontiki_metrics::encode_registry(&registry).unwrap_or_default();
    let value = |exposition: &str, name: &str| {
        exposition
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<f64>().ok())
    };
    let _exclusive = METRICS.write().await;
    let before = exposition();
    let has = |exposition: &str, line: &str| match line
        .rsplit_once(' ')
        .and_then(|(name, increase)| Some((name, increase.parse::<f64>().ok()?)))
    {
        Some((name, increase)) => {
            value(exposition, name) == Some(value(&before, name).unwrap_or_default() + increase)
        }
        None => exposition.lines().any(|other| other == line),
    };
    let is_counted = || lines.iter().all(|line| has(&exposition(), line));
    assert!(
        run_until(to_controllers(controllers), FakeApiServer::new(objects, []), is_counted).await,
        "{lines:#?} are not all in:\n{}",
        exposition()
    );
    exposition()
}

/// Runs controllers until the object identified by `GROUP/VERSION/PLURAL` and `NAMESPACE/NAME`
/// satisfies `is_expected`.
///
/// `responses` are canned responses, keyed by `PATH` or `METHOD PATH`. A Status fails the matching
/// requests; any other document is the response to a GET.
pub async fn run_until_object_matches(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    responses: impl IntoIterator<Item = (&'static str, Value)>,
    (collection, name): (&str, &str),
    is_expected: impl Fn(&Value) -> bool,
) {
    let api = FakeApiServer::new(objects, responses);
    let key = (collection.to_owned(), name.to_owned());
    let object =
        || api.0.lock().objects.get(&key).map(|entry| entry.object.clone()).unwrap_or_default();
    assert!(
        run_shared(controllers, Arc::clone(&api), || is_expected(&object())).await,
        "{name} is still {:#}",
        object()
    );
}

/// Runs controllers for `time` and counts their requests to `path`. See
/// [`run_until_object_matches`] for `responses`.
pub async fn count_requests(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    responses: impl IntoIterator<Item = (&'static str, Value)>,
    time: Duration,
    path: &str,
) -> usize {
    let requests =
        count_requests_by_path(to_controllers(controllers), objects, responses, time).await;
    requests.get(path).copied().unwrap_or(0)
}

/// Runs controllers for `time`, each once its caches have synced. Returns the request count of each
/// path.
pub async fn count_requests_by_path(
    controllers: Vec<Controller>,
    objects: impl IntoIterator<Item = Value>,
    responses: impl IntoIterator<Item = (&'static str, Value)>,
    time: Duration,
) -> BTreeMap<String, usize> {
    let _shared = METRICS.read().await;
    let api = FakeApiServer::new(objects, responses);
    let started_at = tokio::time::Instant::now();
    run_until(controllers, Arc::clone(&api), || started_at.elapsed() >= time).await;
    let mut state = api.0.lock();
    std::mem::take(&mut state.request_counts)
}

/// Runs controllers until they send the request `METHOD PATH`. Returns its body, or null on
/// timeout.
pub async fn first_request_body(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    request: &str,
) -> Value {
    let api = FakeApiServer::new(objects, []);
    let body = || api.0.lock().request_bodies.get(request).cloned();
    run_shared(controllers, Arc::clone(&api), || body().is_some()).await;
    serde_json::from_slice(&body().unwrap_or_default()).unwrap_or_default()
}

/// A list response whose resourceVersion is so high that the following watch receives no events.
pub fn stalled_list(items: &[Value]) -> Value {
    json!({"metadata": {"resourceVersion": "1000000"}, "items": items})
}

/// Runs controllers until they record an event with this message. Returns false on timeout.
pub async fn records_event(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    message: &str,
) -> bool {
    let api = FakeApiServer::new(objects, []);
    let is_reported =
        || api.0.lock().objects.values().any(|entry| entry.object["message"] == message);
    run_shared(controllers, Arc::clone(&api), is_reported).await
}

/// Runs controllers until `is_done`. Returns false on timeout.
async fn run_shared(
    controllers: &'static [run::Start<impl ControllerContext>],
    api: Arc<FakeApiServer>,
    is_done: impl Fn() -> bool,
) -> bool {
    let _shared = METRICS.read().await;
    run_until(to_controllers(controllers), api, is_done).await
}

fn to_controllers(controllers: &[run::Start<impl ControllerContext>]) -> Vec<Controller> {
    controllers.iter().map(|start| Controller::new(*start)).collect()
}

async fn run_until(
    controllers: Vec<Controller>,
    api: Arc<FakeApiServer>,
    is_done: impl Fn() -> bool,
) -> bool {
    let cancel = CancellationToken::new();
    let leading = cancel.clone();
    let task = tokio::spawn(async move { context::lead(options(api), controllers, leading).await });
    let done = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let is_done = tokio::time::timeout(TIMEOUT, done).await.is_ok();
    cancel.cancel();
    assert!(task.await.is_ok());
    is_done
}

fn options(api: Arc<FakeApiServer>) -> Options {
    Options {
        client: Client::new(api, "test"),
        identity: "test".to_owned(),
        root_ca: Arc::new(kontiki_host::reload::Reloading::fixed(String::new())),
        signers: crate::certificates::Signers::default(),
        cluster_cidrs: Vec::new(),
        legacy_token_clean_up_period: Duration::ZERO,
        vertical_autoscaler: None,
        node_monitor_grace_period: Duration::ZERO,
        eviction_rates: EvictionRates::default(),
        failover_after: crate::failover::Delay::default(),
        ingress: true,
    }
}

#[derive(Default)]
struct FakeApiServer(Mutex<State>);

impl FakeApiServer {
    fn new(
        objects: impl IntoIterator<Item = Value>,
        responses: impl IntoIterator<Item = (&'static str, Value)>,
    ) -> Arc<Self> {
        let mut state = State { responses: responses.into_iter().collect(), ..State::default() };
        for object in objects {
            state.put(object);
        }
        Arc::new(Self(Mutex::new(state)))
    }
}

/// Objects by `GROUP/VERSION/PLURAL` and `NAMESPACE/NAME`.
#[derive(Default)]
struct State {
    version: u64,
    objects: BTreeMap<(String, String), StoredObject>,
    /// Canned responses, which take precedence over stored objects.
    responses: BTreeMap<&'static str, Value>,
    /// Request counts by path.
    request_counts: BTreeMap<String, usize>,
    /// The first body of each `METHOD PATH`.
    request_bodies: BTreeMap<String, Bytes>,
}

struct StoredObject {
    version: u64,
    object: Value,
    is_deleted: bool,
}

/// Splits a path into collection and name. The name is empty for a collection path.
fn parse_path(path: &str) -> (String, String) {
    let has_group = path.starts_with("/apis/");
    let path = path.trim_start_matches("/api/").trim_start_matches("/apis/");
    let is_content = |(_, rest): &(&str, &str)| {
        rest.split('/').nth(1).is_some_and(|part| !matches!(part, "status" | "finalize"))
    };
    let Some((group, rest)) = path.split_once("/namespaces/").filter(is_content) else {
        let parts: Vec<&str> = path.split('/').collect();
        let (collection, name) = parts.split_at(parts.len().min(if has_group { 3 } else { 2 }));
        return (
            collection.join("/"),
            name.first().map(|name| format!("/{name}")).unwrap_or_default(),
        );
    };
    let mut parts = rest.split('/');
    let mut part = || parts.next().unwrap_or_default();
    let namespace = part();
    let plural = part();
    let name = part();
    (
        format!("{group}/{plural}"),
        if name.is_empty() { String::new() } else { format!("{namespace}/{name}") },
    )
}

impl State {
    /// Stores an object, filling in its name, UID and resourceVersion as a server would.
    fn put(&mut self, mut object: Value) -> Value {
        self.version += 1;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let meta = &mut object["metadata"];
        if meta["name"].is_null() {
            meta["name"] = json!(format!("{}{}", text(&meta["generateName"]), self.version));
        }
        if meta["uid"].is_null() {
            meta["uid"] = json!(format!("uid-{}", self.version));
        }
        meta["resourceVersion"] = json!(self.version.to_string());
        let name = format!("{}/{}", text(&meta["namespace"]), text(&meta["name"]));
        let version = text(&object["apiVersion"]);
        let resource = registry::find_kind(&version, &text(&object["kind"]))
            .expect("a kind that Kubernetes has");
        resource.clean(&mut object).expect("an object of that kind");
        let stored =
            StoredObject { version: self.version, object: object.clone(), is_deleted: false };
        self.objects.insert((format!("{version}/{}", resource.key.plural), name), stored);
        object
    }

    fn respond(&mut self, request: &Request<Bytes>) -> Result<Value, Status> {
        let path = request.uri().path();
        *self.request_counts.entry(path.to_owned()).or_default() += 1;
        self.request_bodies
            .entry(format!("{} {path}", request.method()))
            .or_insert_with(|| request.body().clone());
        let canned = self
            .responses
            .get(format!("{} {path}", request.method()).as_str())
            .or_else(|| self.responses.get(path));
        if let Some(rejection) = canned.filter(|canned| canned["kind"] == "Status") {
            return Err(serde_json::from_value(rejection.clone()).expect("a Status"));
        }
        if let Some(canned) = canned.filter(|_| request.method() == Method::GET) {
            return Ok(canned.clone());
        }
        let (collection, name) = parse_path(path);
        if request.method() == Method::POST {
            let mut object: Value = serde_json::from_slice(request.body()).unwrap_or_default();
            object["metadata"]["namespace"] =
                json!(path.split("/namespaces/").nth(1).and_then(|rest| rest.split('/').next()));
            return Ok(self.put(object));
        }
        if name.is_empty() {
            let items: Vec<_> = self
                .changed_since(0, &collection)
                .filter(|entry| !entry.is_deleted)
                .map(|entry| &entry.object)
                .collect();
            return Ok(json!({
                "metadata": { "resourceVersion": self.version.to_string() },
                "items": items,
            }));
        }
        let key = (collection, name);
        let actual = self
            .objects
            .get(&key)
            .filter(|entry| !entry.is_deleted)
            .map(|entry| entry.object.clone());
        let object = actual.ok_or_else(|| Status::not_found("", &key.0, &key.1))?;
        let media = request
            .headers()
            .get(header::CONTENT_TYPE)
            .and_then(|media| media.to_str().ok())
            .unwrap_or_default();
        if request.method() == Method::DELETE {
            let last = self.put(object);
            self.objects.entry(key).and_modify(|entry| entry.is_deleted = true);
            Ok(last)
        } else if request.method() == Method::PUT {
            Ok(self.put(serde_json::from_slice(request.body()).unwrap_or_default()))
        } else if let Some(patch) = PatchType::from_media_type(media) {
            let text = |field: &str| object[field].as_str().unwrap_or_default();
            let resource =
                registry::find_kind(text("apiVersion"), text("kind")).expect("it was put");
            Ok(self.put(
                resource.patch(patch, &object, request.body(), FieldValidation::Ignore)?.object,
            ))
        } else {
            Ok(object)
        }
    }

    /// The objects of a collection that changed after `version`.
    fn changed_since(&self, version: u64, collection: &str) -> impl Iterator<Item = &StoredObject> {
        let in_collection = self
            .objects
            .iter()
            .filter(move |((name, _), _)| name == collection)
            .map(|(_, entry)| entry);
        in_collection.filter(move |entry| entry.version > version)
    }

    /// The body of a watch response. The watch ends after these events, and the client reconnects.
    fn events(&self, collection: &str, query: &str) -> String {
        let version = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("resourceVersion=")?.parse().ok())
            .unwrap_or(0);
        let mut changed: Vec<_> = self.changed_since(version, collection).collect();
        changed.sort_by_key(|entry| entry.version);
        let event = |entry: &StoredObject| {
            json!({
                "type": if entry.is_deleted { "DELETED" } else { "MODIFIED" },
                "object": entry.object,
            })
            .to_string()
                + "\n"
        };
        changed.into_iter().map(event).collect()
    }
}

#[async_trait]
impl Transport for FakeApiServer {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<ResponseBody>, Error> {
        let mut objects = self.0.lock();
        let query = request.uri().query().unwrap_or_default();
        let (code, body) = if query.contains("watch=true") {
            (StatusCode::OK, objects.events(&parse_path(request.uri().path()).0, query))
        } else {
            match objects.respond(&request) {
                Ok(value) => (StatusCode::OK, value.to_string()),
                Err(status) => {
                    (StatusCode::from_u16(status.code).expect("a code"), json!(status).to_string())
                }
            }
        };
        let mut response =
            Response::new(Full::new(Bytes::from(body)).map_err(Into::into).boxed_unsync());
        *response.status_mut() = code;
        Ok(response)
    }
}
