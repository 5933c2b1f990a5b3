//! The workloads on one kind of object, each measured separately.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use kontiki_client::https::HttpsConfig;
use kontiki_load::{cluster::print, settings::ServerCpu};
use tokio::sync::Semaphore;

use crate::{
    connection::{Connection, Request},
    event_latency::EventLatencies,
    grpc,
    kinds::{self, JSON, Patch, ResourceKind, Template},
};

/// Number of objects created beforehand for reads and patches.
const OBJECTS: usize = 500;
/// Number of watches open while [`OBJECTS`] objects are written.
const WATCHERS: usize = 200;
/// How long events may take to reach every watcher.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The `Accept` header of `kubectl get`.
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
/// The `Accept` header of the garbage collector and other metadata-only controllers.
const METADATA: &str =
    "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

/// The workload names, in execution order.
pub const WORKLOADS: [&str; 9] =
    ["create", "get", "patch", "apply", "list", "gzip", "table", "metadata", "watch"];

/// Picks one of the pre-created objects, offset per worker so that clients rarely collide.
fn pick_name(worker: usize, index: usize) -> String {
    kinds::name("present", 0, (worker * 31 + index) % OBJECTS)
}

/// Settings for the workloads on one kind of object in one namespace.
pub struct Run {
    /// The server's address and the client's credentials.
    pub config: HttpsConfig,
    pub namespace: String,
    /// The kind of object under test.
    pub kind: ResourceKind,
    /// Whether the requests of [`grpc::WORKLOADS`] use gRPC instead of REST.
    pub is_grpc: bool,
    /// Number of concurrent clients, each with its own connection.
    pub clients: usize,
    /// Duration of each workload.
    pub duration: Duration,
}

impl Run {
    /// Runs the selected [`WORKLOADS`] and prints the result of each.
    pub async fn run_workloads(self: &Arc<Self>, workloads: &[&str]) -> Result<()> {
        let mut has_objects = false;
        for workload in workloads {
            let name = &format!("{}{workload}", self.prefix());
            if !matches!(*workload, "create" | "watch")
                && !std::mem::replace(&mut has_objects, true)
            {
                self.create_in_sequence("present").await?;
            }
            match *workload {
                "create" => {
                    let template = self.kind.template("created")?;
                    let create = move |run: &Self, worker, index| {
                        run.create_request(&template, &kinds::name("created", worker, index))
                    };
                    self.measure(name, create).await?;
                }
                "get" => self.measure(name, Self::get).await?,
                "patch" => self.measure(name, Self::patch).await?,
                "apply" => self.measure(name, Self::apply).await?,
                "list" => self.measure(name, |run, _, _| run.list()).await?,
                "gzip" => {
                    self.measure(name, |run, _, _| Request { is_compressed: true, ..run.list() })
                        .await?;
                }
                "table" => {
                    self.measure(name, |run, _, _| Request { accept: TABLE, ..run.list() }).await?;
                }
                "metadata" => {
                    self.measure(name, |run, _, _| Request { accept: METADATA, ..run.list() })
                        .await?;
                }
                _ => self.watch().await?,
            }
        }
        Ok(())
    }

    /// The name prefix of this run's workloads, such as `grpc-pod-`.
    pub fn prefix(&self) -> String {
        format!("{}{}", if self.is_grpc { grpc::PREFIX } else { "" }, self.kind.prefix())
    }

    fn path(&self, name: &str) -> String {
        self.kind.key().path(&self.namespace, name)
    }

    fn pick_path(&self, worker: usize, index: usize) -> String {
        self.path(&pick_name(worker, index))
    }

    fn get_request(&self, path: String) -> Request {
        Request {
            method: "GET",
            path,
            media_type: JSON,
            body: Vec::new(),
            accept: self.kind.media_type(),
            is_compressed: false,
        }
    }

    fn get(&self, worker: usize, index: usize) -> Request {
        if self.is_grpc {
            grpc::get(self, pick_name(worker, index))
        } else {
            self.get_request(self.pick_path(worker, index))
        }
    }

    fn list(&self) -> Request {
        self.get_request(format!("{}?labelSelector=load%3Dpresent", self.path("")))
    }

    fn create_request(&self, template: &Template, name: &str) -> Request {
        if self.is_grpc {
            return grpc::create(self, template.object(name));
        }
        Request {
            method: "POST",
            media_type: self.kind.media_type(),
            body: template.object(name),
            ..self.get_request(self.path(""))
        }
    }

    fn patch(&self, worker: usize, index: usize) -> Request {
        let Patch { subresource, media_type, body } = self.kind.patch(&format!("{worker}-{index}"));
        Request {
            method: "PATCH",
            media_type,
            body: body.into(),
            ..self.get_request(self.pick_path(worker, index) + subresource)
        }
    }

    fn apply(&self, worker: usize, index: usize) -> Request {
        let key = self.kind.key();
        let name = pick_name(worker, index);
        let version = key.api_version();
        let kind = key.kind;
        let annotations = format!(r#"{{"applied":"{worker}-{index}"}}"#);
        let body = format!(
            r#"{{"apiVersion":"{version}","kind":"{kind}","metadata":{{"name":"{name}","annotations":{annotations}}}}}"#
        );
        let path = self.path(&name) + "?fieldManager=load&force=true";
        Request {
            method: "PATCH",
            media_type: "application/apply-patch+yaml",
            body: body.into(),
            ..self.get_request(path)
        }
    }

    /// Creates [`OBJECTS`] labelled objects sequentially.
    async fn create_in_sequence(&self, label: &str) -> Result<()> {
        let mut connection = Connection::open(&self.config).await?;
        let template = self.kind.template(label)?;
        for index in 0..OBJECTS {
            connection
                .send(&self.create_request(&template, &kinds::name(label, 0, index)))
                .await
                .context("create an object")?;
        }
        Ok(())
    }

    /// Sends one unmeasured request.
    pub async fn send_once(&self, request: &Request) -> Result<()> {
        Connection::open(&self.config).await?.send(request).await
    }

    /// Has every client send requests in a loop, then prints throughput and latency. Any error
    /// aborts the run, because failed requests would invalidate the result.
    pub async fn measure<F>(self: &Arc<Self>, name: &str, request: F) -> Result<()>
    where
        F: Fn(&Self, usize, usize) -> Request + Send + Sync + 'static,
    {
        let request = Arc::new(request);
        let mut connections = Vec::new();
        for _ in 0..self.clients {
            connections.push(Connection::open(&self.config).await?);
        }
        let cpu = ServerCpu::sample()?;
        let started_at = Instant::now();
        let deadline = started_at + self.duration;
        let mut workers = Vec::new();
        for (worker, mut connection) in connections.into_iter().enumerate() {
            let run = Arc::clone(self);
            let request = Arc::clone(&request);
            workers.push(tokio::spawn(async move {
                let mut latencies = Vec::new();
                while Instant::now() < deadline {
                    let started_at = Instant::now();
                    connection.send(&request(&run, worker, latencies.len())).await?;
                    latencies.push(started_at.elapsed());
                }
                anyhow::Ok(latencies)
            }));
        }
        let mut latencies = Vec::new();
        for worker in workers {
            latencies.extend(worker.await??);
        }
        print(name, &mut latencies, started_at.elapsed());
        cpu.print(name, latencies.len())
    }

    async fn watch(&self) -> Result<()> {
        let started = Arc::new(Semaphore::new(0));
        let mut watchers = Vec::new();
        for _ in 0..WATCHERS {
            let mut connection = Connection::open(&self.config).await?;
            let request = if self.is_grpc {
                grpc::watch(self, "load=watched")
            } else {
                self.get_request(format!(
                    "{}?watch=true&labelSelector=load%3Dwatched",
                    self.path("")
                ))
            };
            let started = Arc::clone(&started);
            watchers.push(tokio::spawn(async move {
                let mut collector = EventLatencies::new(OBJECTS);
                let visit = |chunk: &[u8]| {
                    started.add_permits(usize::from(chunk.is_empty()));
                    collector.feed(chunk)
                };
                connection.read(&request, visit).await.map(|()| collector.into_latencies())
            }));
        }
        let all_started = started.acquire_many(WATCHERS as u32);
        drop(
            tokio::time::timeout(WATCH_TIMEOUT, all_started)
                .await
                .context("timed out starting the watches")??,
        );
        let cpu = ServerCpu::sample()?;
        let started_at = Instant::now();
        self.create_in_sequence("watched").await?;
        let mut latencies = Vec::new();
        for watcher in watchers {
            latencies.extend(
                tokio::time::timeout(WATCH_TIMEOUT, watcher)
                    .await
                    .context("a watcher missed events")???,
            );
        }
        ensure!(latencies.len() == WATCHERS * OBJECTS, "not every watcher received every object");
        let name = format!("{}watch", self.prefix());
        print(&name, &mut latencies, started_at.elapsed());
        cpu.print(&name, latencies.len())
    }
}
