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
    node_lifecycle::Rates,
    run,
};

/// Timeout for a test's condition, in virtual time: the paused clock advances whenever all tasks
/// are idle.
const DEADLINE: Duration = Duration::from_secs(150);

/// Metrics are process-wide, so a test that checks them takes the write lock to exclude all other
/// controller tests.
static METRICS: RwLock<()> = RwLock::const_new(());

/// Runs controllers on these objects until the metrics contain each of `lines`, with values
/// relative to the start of the call. Returns the metrics text after the controllers have stopped.
pub async fn work_until_counted(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    lines: &[&str],
) -> String {
    let mut registry = Registry::default();
    metrics::register(&mut registry);
    let page = || kontiki_metrics::text(&registry).unwrap_or_default();
    let value = |page: &str, name: &str| {
        page.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<f64>().ok())
    };
    let _alone = METRICS.write().await;
    let before = page();
    let has = |page: &str, line: &str| match line
        .rsplit_once(' ')
        .and_then(|(name, more)| Some((name, more.parse::<f64>().ok()?)))
    {
        Some((name, more)) => {
            value(page, name) == Some(value(&before, name).unwrap_or_default() + more)
        }
        None => page.lines().any(|known| known == line),
    };
    let is_counted = || lines.iter().all(|line| has(&page(), line));
    assert!(
        lead(erased(controllers), Api::with(objects, []), is_counted).await,
        "{lines:#?} are not all in:\n{}",
        page()
    );
    page()
}

/// Runs controllers until the object identified by `GROUP/VERSION/PLURAL` and `NAMESPACE/NAME`
/// satisfies `is_as_wanted`.
///
/// `documents` are canned responses, keyed by `PATH` or `METHOD PATH`. A Status fails the matching
/// requests; any other document is the response to a GET.
pub async fn work_until_changed(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    documents: impl IntoIterator<Item = (&'static str, Value)>,
    (collection, name): (&str, &str),
    is_as_wanted: impl Fn(&Value) -> bool,
) {
    let api = Api::with(objects, documents);
    let key = (collection.to_owned(), name.to_owned());
    let object = || api.0.lock().all.get(&key).map(|one| one.object.clone()).unwrap_or_default();
    assert!(
        work(controllers, Arc::clone(&api), || is_as_wanted(&object())).await,
        "{name} is still {:#}",
        object()
    );
}

/// Runs controllers for `time` and counts their requests to `path`. See [`work_until_changed`] for
/// `documents`.
pub async fn requests_within(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    documents: impl IntoIterator<Item = (&'static str, Value)>,
    time: Duration,
    path: &str,
) -> usize {
    let requests = requests_by_path_within(erased(controllers), objects, documents, time).await;
    requests.get(path).copied().unwrap_or(0)
}

/// Runs controllers for `time`, each once its caches have synced. Returns the request count of each
/// path.
pub async fn requests_by_path_within(
    controllers: Vec<Controller>,
    objects: impl IntoIterator<Item = Value>,
    documents: impl IntoIterator<Item = (&'static str, Value)>,
    time: Duration,
) -> BTreeMap<String, usize> {
    let _beside_others = METRICS.read().await;
    let api = Api::with(objects, documents);
    let began = tokio::time::Instant::now();
    lead(controllers, Arc::clone(&api), || began.elapsed() >= time).await;
    let mut known = api.0.lock();
    std::mem::take(&mut known.request_counts)
}

/// Runs controllers until they send the request `METHOD PATH`. Returns its body, or null on
/// timeout.
pub async fn first_sent(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    request: &str,
) -> Value {
    let api = Api::with(objects, []);
    let body = || api.0.lock().sent.get(request).cloned();
    work(controllers, Arc::clone(&api), || body().is_some()).await;
    serde_json::from_slice(&body().unwrap_or_default()).unwrap_or_default()
}

/// A list response whose resourceVersion is so high that the following watch receives no events.
pub fn frozen(items: &[Value]) -> Value {
    json!({"metadata": {"resourceVersion": "1000000"}, "items": items})
}

/// Runs controllers until they record an event with this message. Returns false on timeout.
pub async fn records_event(
    controllers: &'static [run::Start<impl ControllerContext>],
    objects: impl IntoIterator<Item = Value>,
    words: &str,
) -> bool {
    let api = Api::with(objects, []);
    let is_reported = || api.0.lock().all.values().any(|one| one.object["message"] == words);
    work(controllers, Arc::clone(&api), is_reported).await
}

/// Runs controllers until `is_done`. Returns false on timeout.
async fn work(
    controllers: &'static [run::Start<impl ControllerContext>],
    api: Arc<Api>,
    is_done: impl Fn() -> bool,
) -> bool {
    let _beside_others = METRICS.read().await;
    lead(erased(controllers), api, is_done).await
}

fn erased(controllers: &[run::Start<impl ControllerContext>]) -> Vec<Controller> {
    controllers.iter().map(|start| Controller::new(*start)).collect()
}

async fn lead(controllers: Vec<Controller>, api: Arc<Api>, is_done: impl Fn() -> bool) -> bool {
    let cancel = CancellationToken::new();
    let leading = cancel.clone();
    let work = tokio::spawn(async move { context::lead(options(api), controllers, leading).await });
    let done = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let is_done = tokio::time::timeout(DEADLINE, done).await.is_ok();
    cancel.cancel();
    assert!(work.await.is_ok());
    is_done
}

fn options(api: Arc<Api>) -> Options {
    Options {
        client: Client::new(api, "test"),
        identity: "test".to_owned(),
        root_ca: Arc::new(kontiki_host::reload::Reloading::fixed(String::new())),
        signers: crate::certificates::Signers::default(),
        pod_networks: Vec::new(),
        legacy_token_clean_up_period: Duration::ZERO,
        vertical_autoscaler: None,
        node_monitor_grace_period: Duration::ZERO,
        eviction_rates: Rates::default(),
        failover_after: crate::failover::Delay::default(),
        ingress: true,
    }
}

#[derive(Default)]
struct Api(Mutex<Objects>);

impl Api {
    fn with(
        objects: impl IntoIterator<Item = Value>,
        documents: impl IntoIterator<Item = (&'static str, Value)>,
    ) -> Arc<Self> {
        let mut all = Objects { documents: documents.into_iter().collect(), ..Objects::default() };
        for object in objects {
            all.put(object);
        }
        Arc::new(Self(Mutex::new(all)))
    }
}

/// Objects by `GROUP/VERSION/PLURAL` and `NAMESPACE/NAME`.
#[derive(Default)]
struct Objects {
    version: u64,
    all: BTreeMap<(String, String), Stored>,
    /// Canned responses, which take precedence over stored objects.
    documents: BTreeMap<&'static str, Value>,
    /// Request counts by path.
    request_counts: BTreeMap<String, usize>,
    /// The first body of each `METHOD PATH`.
    sent: BTreeMap<String, Bytes>,
}

struct Stored {
    version: u64,
    object: Value,
    is_gone: bool,
}

/// Splits a path into collection and name. The name is empty for a collection path.
fn parse_path(path: &str) -> (String, String) {
    let own_group = path.starts_with("/apis/");
    let path = path.trim_start_matches("/api/").trim_start_matches("/apis/");
    let is_content = |(_, rest): &(&str, &str)| {
        rest.split('/').nth(1).is_some_and(|part| !matches!(part, "status" | "finalize"))
    };
    let Some((group, rest)) = path.split_once("/namespaces/").filter(is_content) else {
        let parts: Vec<&str> = path.split('/').collect();
        let (collection, name) = parts.split_at(parts.len().min(if own_group { 3 } else { 2 }));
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

impl Objects {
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
        let stored = Stored { version: self.version, object: object.clone(), is_gone: false };
        self.all.insert((format!("{version}/{}", resource.key.plural), name), stored);
        object
    }

    fn respond(&mut self, request: &Request<Bytes>) -> Result<Value, Status> {
        let path = request.uri().path();
        *self.request_counts.entry(path.to_owned()).or_default() += 1;
        self.sent
            .entry(format!("{} {path}", request.method()))
            .or_insert_with(|| request.body().clone());
        let document = self
            .documents
            .get(format!("{} {path}", request.method()).as_str())
            .or_else(|| self.documents.get(path));
        if let Some(refusal) = document.filter(|document| document["kind"] == "Status") {
            return Err(serde_json::from_value(refusal.clone()).expect("a Status"));
        }
        if let Some(document) = document.filter(|_| request.method() == Method::GET) {
            return Ok(document.clone());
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
                .since(0, &collection)
                .filter(|one| !one.is_gone)
                .map(|one| &one.object)
                .collect();
            return Ok(json!({
                "metadata": { "resourceVersion": self.version.to_string() },
                "items": items,
            }));
        }
        let key = (collection, name);
        let found = self.all.get(&key).filter(|one| !one.is_gone).map(|one| one.object.clone());
        let object = found.ok_or_else(|| Status::not_found("", &key.0, &key.1))?;
        let media = request
            .headers()
            .get(header::CONTENT_TYPE)
            .and_then(|media| media.to_str().ok())
            .unwrap_or_default();
        if request.method() == Method::DELETE {
            let last = self.put(object);
            self.all.entry(key).and_modify(|one| one.is_gone = true);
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
    fn since(&self, version: u64, collection: &str) -> impl Iterator<Item = &Stored> {
        let own =
            self.all.iter().filter(move |((known, _), _)| known == collection).map(|(_, one)| one);
        own.filter(move |one| one.version > version)
    }

    /// The body of a watch response. The watch ends after these events, and the client reconnects.
    fn events(&self, collection: &str, query: &str) -> String {
        let version = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("resourceVersion=")?.parse().ok())
            .unwrap_or(0);
        let mut changed: Vec<_> = self.since(version, collection).collect();
        changed.sort_by_key(|one| one.version);
        let event = |one: &Stored| {
            json!({
                "type": if one.is_gone { "DELETED" } else { "MODIFIED" },
                "object": one.object,
            })
            .to_string()
                + "\n"
        };
        changed.into_iter().map(event).collect()
    }
}

#[async_trait]
impl Transport for Api {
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
