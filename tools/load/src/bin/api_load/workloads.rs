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
    event_ages::EventAges,
    grpc,
    subject::{self, JSON, Subject, Template},
};

/// Number of objects created beforehand for reads and patches.
const OBJECTS: usize = 500;
/// Number of watches open while [`OBJECTS`] objects are written.
const WATCHERS: usize = 200;
/// How long events may take to reach every watcher.
const WATCH_DEADLINE: Duration = Duration::from_secs(60);
/// The `Accept` header of `kubectl get`.
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
/// The `Accept` header of the garbage collector and other metadata-only controllers.
const METADATA: &str =
    "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

/// The workload names, in execution order.
pub const WORKLOADS: [&str; 9] =
    ["create", "get", "patch", "apply", "list", "gzip", "table", "metadata", "watch"];

/// Picks one of the pre-created objects, offset per worker so that clients rarely collide.
fn name_of_some(worker: usize, number: usize) -> String {
    subject::name("present", 0, (worker * 31 + number) % OBJECTS)
}

/// Settings for the workloads on one kind of object in one namespace.
pub struct Run {
    /// The server's address and the client's credentials.
    pub config: HttpsConfig,
    pub namespace: String,
    /// The kind of object under test.
    pub subject: Subject,
    /// Whether the requests of [`grpc::WORKLOADS`] use gRPC instead of REST.
    pub is_grpc: bool,
    /// Number of concurrent clients, each with its own connection.
    pub clients: usize,
    /// Duration of each workload.
    pub duration: Duration,
}

impl Run {
    /// Runs the selected [`WORKLOADS`] and prints the result of each.
    pub async fn all(self: &Arc<Self>, works: &[&str]) -> Result<()> {
        let mut has_objects = false;
        for work in works {
            let name = &format!("{}{work}", self.prefix());
            if !matches!(*work, "create" | "watch") && !std::mem::replace(&mut has_objects, true) {
                self.create_in_sequence("present").await?;
            }
            match *work {
                "create" => {
                    let template = self.subject.template("created")?;
                    let create = move |run: &Self, worker, number| {
                        run.creation(&template, &subject::name("created", worker, number))
                    };
                    self.measure(name, create).await?;
                }
                "get" => self.measure(name, Self::get).await?,
                "patch" => self.measure(name, Self::patch).await?,
                "apply" => self.measure(name, Self::apply).await?,
                "list" => self.measure(name, |run, _, _| run.list()).await?,
                "gzip" => {
                    self.measure(name, |run, _, _| Request { is_compressed: true, ..run.list() })
                        .await?
                }
                "table" => {
                    self.measure(name, |run, _, _| Request { accept: TABLE, ..run.list() }).await?
                }
                "metadata" => {
                    self.measure(name, |run, _, _| Request { accept: METADATA, ..run.list() })
                        .await?
                }
                _ => self.watch().await?,
            }
        }
        Ok(())
    }

    /// The name prefix of this run's workloads, such as `grpc-pod-`.
    pub fn prefix(&self) -> String {
        format!("{}{}", if self.is_grpc { grpc::PREFIX } else { "" }, self.subject.prefix())
    }

    fn path(&self, name: &str) -> String {
        self.subject.key().path(&self.namespace, name)
    }

    fn path_of_some(&self, worker: usize, number: usize) -> String {
        self.path(&name_of_some(worker, number))
    }

    fn read(&self, path: String) -> Request {
        Request {
            method: "GET",
            path,
            media: JSON,
            body: Vec::new(),
            accept: self.subject.media(),
            is_compressed: false,
        }
    }

    fn get(&self, worker: usize, number: usize) -> Request {
        if self.is_grpc {
            grpc::get(self, name_of_some(worker, number))
        } else {
            self.read(self.path_of_some(worker, number))
        }
    }

    fn list(&self) -> Request {
        self.read(format!("{}?labelSelector=load%3Dpresent", self.path("")))
    }

    fn creation(&self, template: &Template, name: &str) -> Request {
        if self.is_grpc {
            return grpc::create(self, template.object(name));
        }
        Request {
            method: "POST",
            media: self.subject.media(),
            body: template.object(name),
            ..self.read(self.path(""))
        }
    }

    fn patch(&self, worker: usize, number: usize) -> Request {
        let (part, media, patch) = self.subject.patch(&format!("{worker}-{number}"));
        Request {
            method: "PATCH",
            media,
            body: patch.into(),
            ..self.read(self.path_of_some(worker, number) + part)
        }
    }

    fn apply(&self, worker: usize, number: usize) -> Request {
        let key = self.subject.key();
        let name = name_of_some(worker, number);
        let version = key.api_version();
        let kind = key.kind;
        let annotations = format!(r#"{{"applied":"{worker}-{number}"}}"#);
        let body = format!(
            r#"{{"apiVersion":"{version}","kind":"{kind}","metadata":{{"name":"{name}","annotations":{annotations}}}}}"#
        );
        let path = self.path(&name) + "?fieldManager=load&force=true";
        Request {
            method: "PATCH",
            media: "application/apply-patch+yaml",
            body: body.into(),
            ..self.read(path)
        }
    }

    /// Creates [`OBJECTS`] labelled objects sequentially.
    async fn create_in_sequence(&self, label: &str) -> Result<()> {
        let mut connection = Connection::open(&self.config).await?;
        let template = self.subject.template(label)?;
        for number in 0..OBJECTS {
            connection
                .ask(&self.creation(&template, &subject::name(label, 0, number)))
                .await
                .context("create an object")?;
        }
        Ok(())
    }

    /// Sends one unmeasured request.
    pub async fn ask_once(&self, request: &Request) -> Result<()> {
        Connection::open(&self.config).await?.ask(request).await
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
        let began = Instant::now();
        let until = began + self.duration;
        let mut workers = Vec::new();
        for (worker, mut connection) in connections.into_iter().enumerate() {
            let run = Arc::clone(self);
            let request = Arc::clone(&request);
            workers.push(tokio::spawn(async move {
                let mut times = Vec::new();
                while Instant::now() < until {
                    let began = Instant::now();
                    connection.ask(&request(&run, worker, times.len())).await?;
                    times.push(began.elapsed());
                }
                anyhow::Ok(times)
            }));
        }
        let mut times = Vec::new();
        for worker in workers {
            times.extend(worker.await??);
        }
        print(name, &mut times, began.elapsed());
        cpu.print(name, times.len())
    }

    async fn watch(&self) -> Result<()> {
        let begun = Arc::new(Semaphore::new(0));
        let mut watchers = Vec::new();
        for _ in 0..WATCHERS {
            let mut connection = Connection::open(&self.config).await?;
            let request = if self.is_grpc {
                grpc::watch(self, "load=watched")
            } else {
                self.read(format!("{}?watch=true&labelSelector=load%3Dwatched", self.path("")))
            };
            let begun = Arc::clone(&begun);
            watchers.push(tokio::spawn(async move {
                let mut seen = EventAges::of(OBJECTS);
                let look = |part: &[u8]| {
                    begun.add_permits(usize::from(part.is_empty()));
                    seen.feed(part)
                };
                connection.read(&request, look).await.map(|()| seen.times())
            }));
        }
        let all_begun = begun.acquire_many(WATCHERS as u32);
        drop(
            tokio::time::timeout(WATCH_DEADLINE, all_begun)
                .await
                .context("timed out starting the watches")??,
        );
        let cpu = ServerCpu::sample()?;
        let epoch = Instant::now();
        self.create_in_sequence("watched").await?;
        let mut times = Vec::new();
        for watcher in watchers {
            times.extend(
                tokio::time::timeout(WATCH_DEADLINE, watcher)
                    .await
                    .context("a watcher missed events")???,
            );
        }
        ensure!(times.len() == WATCHERS * OBJECTS, "not every watcher received every object");
        let name = format!("{}watch", self.prefix());
        print(&name, &mut times, epoch.elapsed());
        cpu.print(&name, times.len())
    }
}
