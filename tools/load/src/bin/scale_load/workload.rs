//! The phases of the test: register the nodes, then create, roll and delete the Deployments and
//! Services.
//!
//! A phase ends when the observer shows that it has converged. Every wait has a deadline.

use std::{
    process::Stdio,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use kontiki_client::grpc::Config;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{process::Command, task::JoinSet, time::timeout};

use crate::{
    client::{Call, Client, Cluster},
    identity,
    manifests::{self, RUN_LABEL, app_name, namespace_name},
    node::{NODES, RunningNode},
    observer::{DesiredState, Observer},
    options::{App, Options},
    report::Summary,
    stats::{SharedStats, Verb},
};

const NAMESPACES: &str = "/api/v1/namespaces";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
/// Maximum number of concurrent node registrations or cleanup requests.
const NODE_CONCURRENCY: usize = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a request is retried at the start and during cleanup, when the cluster may be
/// unreachable.
const SHORT_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Register,
    Create,
    Roll,
    Idle,
    Delete,
}

impl Step {
    pub fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Create => "create",
            Self::Roll => "roll",
            Self::Idle => "idle",
            Self::Delete => "delete",
        }
    }
}

pub struct Workload<'a> {
    pub stats: SharedStats,
    options: &'a Options,
    /// The unique name of this run.
    run: String,
    apps: Vec<App>,
    cluster: Arc<Cluster>,
    admin: Client,
    server_version: String,
    observer: Arc<Observer>,
    nodes: Mutex<Vec<RunningNode>>,
    recovery: Mutex<Option<Duration>>,
    _watches: JoinSet<()>,
}

impl<'a> Workload<'a> {
    /// Checks that the cluster responds, and starts the observer on a connection of its own.
    pub async fn connect(options: &'a Options) -> Result<Self> {
        let config = Config::load(Some(&options.kubeconfig), None)?;
        let stats = SharedStats::default();
        let cluster = Cluster::new(&config, &options.servers, Arc::clone(&stats))?;
        let admin = Client::admin(&cluster, &config)?;
        let version =
            admin.retry(&Call::new(Verb::Get, "version", "/version"), SHORT_RETRY_TIMEOUT).await?;
        let version: Value = serde_json::from_slice(&version).context("decode /version")?;
        stats.lock().requests.clear();
        let run = format!("scale-{:04x}", rand::random::<u16>());
        let apps = options.apps();
        let (observer, watches) =
            Observer::start(&Arc::new(Client::admin(&cluster, &config)?), &run, apps.len());
        Ok(Self {
            stats,
            options,
            run,
            apps,
            cluster,
            admin,
            server_version: version["gitVersion"].as_str().unwrap_or("unknown").to_owned(),
            observer,
            nodes: Mutex::default(),
            recovery: Mutex::default(),
            _watches: watches,
        })
    }

    pub fn steps(&self) -> Vec<Step> {
        let steps = [Step::Register, Step::Create, Step::Roll, Step::Idle, Step::Delete];
        let is_enabled = |step: &Step| match step {
            Step::Register | Step::Create => true,
            Step::Roll | Step::Delete => !self.options.create_only,
            Step::Idle => self.options.idle > 0,
        };
        steps.into_iter().filter(is_enabled).collect()
    }

    pub async fn run(&self, step: Step) -> Result<()> {
        match step {
            Step::Register => Box::pin(self.register()).await,
            Step::Create => self.converge(DesiredState::Created).await,
            Step::Roll => Box::pin(futures::future::try_join(
                self.converge(DesiredState::Rolled),
                self.inject_fault(),
            ))
            .await
            .map(drop),
            Step::Idle => {
                tokio::time::sleep(Duration::from_secs(self.options.idle.into())).await;
                Ok(())
            }
            Step::Delete => self.converge(DesiredState::Deleted).await,
        }
    }

    async fn send(&self, call: Call) -> Result<()> {
        self.admin.retry(&call, self.options.timeout()).await.map(drop)
    }

    async fn wait_until(&self, description: &str, condition: impl Fn() -> bool) -> Result<()> {
        let started_at = Instant::now();
        while !condition() {
            ensure!(
                started_at.elapsed() < self.options.timeout(),
                "timed out waiting until {description}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn node_name(&self, index: u32) -> String {
        format!("{}-node-{index}", self.run)
    }

    async fn register(&self) -> Result<()> {
        let started_at = Instant::now();
        let run = self.run.as_str();
        self.send(
            Call::new(Verb::Post, "clusterrolebindings", BINDINGS)
                .body(&manifests::proxy_binding(run)),
        )
        .await?;
        for namespace_index in 0..self.options.namespaces() {
            self.send(
                Call::new(Verb::Post, "namespaces", NAMESPACES)
                    .body(&manifests::namespace(run, namespace_index)),
            )
            .await?;
        }
        let start = |index: u32| async move {
            let name = self.node_name(index);
            let identity = identity::issue(&self.admin, run, &name, self.options.timeout()).await?;
            let client = Client::new(&self.cluster, Some(identity), index as usize)?;
            let node = RunningNode::start(client, self.options, run, name, index).await?;
            self.nodes.lock().push(node);
            anyhow::Ok(())
        };
        stream::iter(0..self.options.nodes)
            .map(Ok)
            .try_for_each_concurrent(NODE_CONCURRENCY, start)
            .await?;
        let is_live =
            |node: &RunningNode| node.has_renewed_since(started_at) && node.slices_version() > 0;
        self.wait_until("every node has a Lease and has listed the EndpointSlices", || {
            self.nodes.lock().iter().all(is_live)
        })
        .await?;
        let are_schedulable =
            || self.observer.state.lock().schedulable_nodes.len() == self.options.nodes as usize;
        self.wait_until("every node is schedulable", are_schedulable).await
    }

    /// Takes every Deployment to `desired`, a few at a time, and waits until the nodes have
    /// received the resulting endpoints.
    async fn converge(&self, desired: DesiredState) -> Result<()> {
        let started_at = tokio::time::Instant::now();
        let mut pods = 0;
        let paced = stream::iter(&self.apps).then(|app| {
            let due = self.options.rate.map(|rate| started_at + Duration::from_secs(pods) / rate);
            pods += u64::from(app.replicas);
            async move {
                tokio::time::sleep_until(due.unwrap_or(started_at)).await;
                anyhow::Ok(app)
            }
        });
        let change = |app| async move {
            self.change(app, desired).await?;
            timeout(self.options.timeout(), self.observer.wait_until_settled(app, desired))
                .await
                .map_err(|_| {
                    let counts = self.observer.state.lock().apps[app.index].clone();
                    anyhow!(
                        "timed out waiting for the Deployment {} with {} replicas: {counts:?}",
                        app_name(app),
                        app.replicas
                    )
                })
        };
        paced.try_for_each_concurrent(usize::from(self.options.concurrency), change).await?;
        let have_converged = || {
            let state = self.observer.state.lock();
            self.apps.iter().zip(&state.apps).all(|(app, counts)| counts.has_reached(app, desired))
        };
        self.wait_until("all Deployments have converged at the same time", have_converged).await?;
        let version = self.observer.state.lock().slices_version;
        let are_current = || self.nodes.lock().iter().all(|node| node.slices_version() >= version);
        self.wait_until("every node has received the last EndpointSlice", are_current).await
    }

    async fn change(&self, app: &App, desired: DesiredState) -> Result<()> {
        self.observer.state.lock().apps[app.index].is_settled = false;
        let namespace = namespace_name(&self.run, app.namespace);
        let name = app_name(app);
        let deployments = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
        let services = format!("{NAMESPACES}/{namespace}/services");
        let (service, deployment) = match desired {
            DesiredState::Created => (
                Some(
                    Call::new(Verb::Post, "services", services)
                        .body(&manifests::service(&self.run, app)),
                ),
                Call::new(Verb::Post, "deployments", deployments)
                    .body(&manifests::deployment(&self.run, app)),
            ),
            DesiredState::Rolled => (
                None,
                Call::new(Verb::Patch, "deployments", format!("{deployments}/{name}"))
                    .body(&manifests::rollout()),
            ),
            DesiredState::Deleted => (
                Some(Call::new(Verb::Delete, "services", format!("{services}/{name}"))),
                Call::new(Verb::Delete, "deployments", format!("{deployments}/{name}")),
            ),
        };
        if let Some(service) = service.filter(|_| app.has_service) {
            self.send(service).await?;
        }
        self.send(deployment).await
    }

    /// Runs `--fault` when half of the new pods are ready, and waits until every node has renewed
    /// its Lease afterwards.
    async fn inject_fault(&self) -> Result<()> {
        let Some(command) = &self.options.fault else { return Ok(()) };
        // No timeout is needed here, because the concurrent rollout has its own deadlines.
        while self.observer.state.lock().apps.iter().map(|counts| counts.ready[1]).sum::<u32>()
            < self.options.pods() / 2
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        eprintln!("injecting the fault: {}", self.progress());
        let mut shell = Command::new("sh");
        shell
            .args(["-c", command])
            .stdin(Stdio::null())
            .stdout(std::io::stderr())
            .kill_on_drop(true);
        let status = timeout(self.options.timeout(), shell.status())
            .await
            .context("--fault timed out")?
            .context("run sh")?;
        ensure!(status.success(), "--fault failed: {status}");
        let injected = Instant::now();
        let have_renewed = || self.nodes.lock().iter().all(|node| node.has_renewed_since(injected));
        self.wait_until("every node has renewed its Lease after the fault", have_renewed).await?;
        *self.recovery.lock() = Some(injected.elapsed());
        Ok(())
    }

    pub fn progress(&self) -> String {
        let (requests, errors) = {
            let stats = self.stats.lock();
            (stats.request_count(), stats.error_count())
        };
        let state = self.observer.state.lock();
        let ready =
            |revision: usize| state.apps.iter().map(|counts| counts.ready[revision]).sum::<u32>();
        format!(
            "{} of {} nodes schedulable, {} pods, {} old and {} new ones ready, {requests} \
             requests, {errors} errors",
            state.schedulable_nodes.len(),
            self.options.nodes,
            state.apps.iter().map(|counts| counts.pods).sum::<u32>(),
            ready(0),
            ready(1),
        )
    }

    pub fn summary(&self) -> Summary {
        let state = self.observer.state.lock();
        Summary {
            server_version: self.server_version.clone(),
            servers: self.cluster.server_count(),
            not_ready_nodes: state.not_ready_nodes.len(),
            evicted_pods: state.evicted_pods.len(),
            recovery: *self.recovery.lock(),
        }
    }

    /// Fails if a node has been NotReady or a pod was evicted.
    pub fn verify(&self) -> Result<()> {
        let state = self.observer.state.lock();
        for (names, description) in [
            (&state.not_ready_nodes, "nodes were marked NotReady"),
            (&state.evicted_pods, "pods were evicted"),
        ] {
            if let Some(first) = names.first() {
                return Err(anyhow!("{} {description}, such as {first}", names.len()));
            }
        }
        Ok(())
    }

    /// Stops the nodes and deletes the run's objects. The cluster removes the namespaces' contents
    /// and the Leases afterwards.
    pub async fn clean_up(&self) -> Result<()> {
        self.nodes.lock().clear();
        let run = self.run.as_str();
        let namespaces = (0..self.options.namespaces()).map(|namespace_index| {
            format!("{NAMESPACES}/{}", namespace_name(run, namespace_index))
        });
        let nodes =
            (0..self.options.nodes).map(|index| format!("{NODES}/{}", self.node_name(index)));
        let others = [
            format!("{BINDINGS}/{run}"),
            format!("{}?labelSelector={RUN_LABEL}%3D{run}", identity::PATH),
        ];
        let delete = |path: String| async move {
            self.admin
                .retry(&Call::new(Verb::Delete, "cleanup", path), SHORT_RETRY_TIMEOUT)
                .await
                .map(drop)
        };
        let paths = stream::iter(others.into_iter().chain(namespaces).chain(nodes)).map(Ok);
        let deleted = paths.try_for_each_concurrent(NODE_CONCURRENCY, delete).await;
        deleted.with_context(|| format!("objects with the label {RUN_LABEL}={run} remain"))
    }
}
