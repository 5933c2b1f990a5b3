//! Node port repair: compares Services with the allocated node ports and fixes the differences.
//!
//! Ports are allocated in the transaction that writes their Service, so they differ only after an
//! intervention such as a restore or a manually deleted key. A pass reads Services and allocations
//! at one revision. It allocates missing ports, releases leaked ones, and records Events for
//! problems that only the Service's owner can fix. It runs on the server whose store member is the
//! leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use http::{Method, Request};
use jiff::Timestamp;
use kontiki_api::{
    object::meta,
    registry,
    resources::{EVENTS_V1, SERVICES},
};
use kontiki_proto::etcdserverpb as pb;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use super::{NodePorts, ports};
use crate::{
    auth::UserInfo,
    service::Handle,
    storage::{Condition, ListOptions, VersionMatch, keys},
};

/// Interval between repair passes.
const PERIOD: Duration = Duration::from_secs(180);
/// Delay before the first pass.
const FIRST: Duration = Duration::from_secs(10);
const CONTROLLER: &str = "portallocator-repair-controller";

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Labels {
    r#type: &'static str,
}

/// Repair metrics, with the same names as in kube-apiserver.
#[derive(Clone, Default)]
pub struct Metrics {
    ports: Family<Labels, Counter>,
    failures: Counter,
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        let name = |name: &str| format!("apiserver_nodeport_repair_{name}");
        registry.register(
            name("port_errors"),
            "Number of node port allocation errors detected",
            self.ports.clone(),
        );
        registry.register(
            name("reconcile_errors"),
            "Number of failed node port repair passes",
            self.failures.clone(),
        );
    }
}

/// An inconsistency in a node port allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    NotAllocated,
    Duplicate,
    OutOfRange,
}

impl Problem {
    /// Returns the metric label and the Event's reason and note.
    fn describe(self, port: u16, range: NodePorts) -> (&'static str, &'static str, String) {
        match self {
            Self::NotAllocated => {
                ("repair", "PortNotAllocated", format!("Port {port} is not allocated; repairing"))
            }
            Self::Duplicate => (
                "duplicate",
                "PortAlreadyAllocated",
                format!("Port {port} was assigned to multiple services; please recreate service"),
            ),
            Self::OutOfRange => {
                let note = format!(
                    "Port {port} is not within the port range {range}; please recreate service"
                );
                ("outOfRange", "PortOutOfRange", note)
            }
        }
    }
}

/// The result of [`compare`]: inconsistent ports, each with the index of its Service, and allocated
/// ports that no Service uses.
#[derive(Debug, Default, PartialEq, Eq)]
struct Findings {
    problems: Vec<(usize, u16, Problem)>,
    leaked: Vec<u16>,
}

/// Compares Services, sorted oldest first, with the allocated ports. Pure.
fn compare(services: &[Value], taken: &BTreeSet<u16>, range: NodePorts) -> Findings {
    let mut seen = BTreeSet::new();
    let mut findings = Findings::default();
    for (index, service) in services.iter().enumerate() {
        for port in ports::held(service) {
            let problem = if !range.contains(port) {
                Problem::OutOfRange
            } else if !seen.insert(port) {
                Problem::Duplicate
            } else if !taken.contains(&port) {
                Problem::NotAllocated
            } else {
                continue;
            };
            findings.problems.push((index, port, problem));
        }
    }
    findings.leaked = taken.difference(&seen).copied().collect();
    findings
}

/// Runs repair passes periodically until cancelled.
pub async fn run(handle: Handle, metrics: Metrics, cancel: CancellationToken) {
    let mut wait = FIRST;
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(wait) => wait = PERIOD,
        }
        let leadership = *handle.server().options.kv.leadership().borrow();
        if leadership.leader_id != Some(leadership.member_id) {
            continue;
        }
        if let Err(message) = once(&handle, &metrics, Timestamp::now()).await {
            metrics.failures.inc();
            tracing::warn!(error = message, "node port repair failed");
        }
    }
}

/// Runs one repair pass.
async fn once(handle: &Handle, metrics: &Metrics, now: Timestamp) -> Result<(), String> {
    let storage = &handle.server().storage;
    let request = pb::RangeRequest {
        key: Bytes::from_static(ports::PREFIX.as_bytes()),
        range_end: keys::range_end(ports::PREFIX),
        ..pb::RangeRequest::default()
    };
    let found = storage.kv.range(request).await.map_err(|error| error.to_string())?;
    let revision = found.header.as_ref().map_or(0, |header| header.revision);
    let port = |pair: &kontiki_proto::mvccpb::KeyValue| {
        ports::of_key(std::str::from_utf8(&pair.key).ok()?)
    };
    let taken: BTreeMap<u16, i64> =
        found.kvs.iter().filter_map(|pair| Some((port(pair)?, pair.mod_revision))).collect();
    let resource = registry::of(&SERVICES).ok_or("Services are not served")?;
    let options = ListOptions { version: VersionMatch::Exact(revision), ..ListOptions::default() };
    let page = storage.list(resource, &options).await.map_err(|status| status.message)?;
    let mut services: Vec<Value> =
        page.objects.iter().map(|object| object.encoded.value()).collect();
    let age = |service: &Value| {
        (meta::text(service, "creationTimestamp").to_owned(), meta::uid(service).to_owned())
    };
    services.sort_by_key(age);
    let range = handle.server().options.settings.node_ports;
    let findings = compare(&services, &taken.keys().copied().collect(), range);
    for (index, port, problem) in findings.problems {
        let (label, reason, note) = problem.describe(port, range);
        metrics.ports.get_or_create(&Labels { r#type: label }).inc();
        let service = &services[index];
        let namespace = meta::namespace(service);
        let name = meta::name(service);
        tracing::warn!(namespace, name, port, reason, "found an inconsistent node port allocation");
        if problem == Problem::NotAllocated {
            let version = meta::resource_version(service).parse().unwrap_or(0);
            let owner = keys::object(resource, namespace, name);
            let holds =
                [Condition::ModifiedAt(owner, version), Condition::Absent(ports::key(port))];
            let value = Bytes::from(format!("{namespace}/{name}"));
            storage
                .put_if(&holds, &ports::key(port), value)
                .await
                .map_err(|status| status.message)?;
        }
        // A terminating namespace rejects Events; that must not block the repair of other ports.
        if let Err(message) = record_event(handle, service, (reason, &note), now).await {
            tracing::debug!(
                namespace,
                name,
                error = message,
                "cannot record an Event for a node port problem"
            );
        }
    }
    for port in findings.leaked {
        metrics.ports.get_or_create(&Labels { r#type: "leak" }).inc();
        tracing::warn!(port, "releasing a leaked node port that no Service uses");
        let revision = taken.get(&port).copied().unwrap_or(0);
        let holds = [Condition::ModifiedAt(ports::key(port), revision)];
        storage.delete_if(&holds, &ports::key(port)).await.map_err(|status| status.message)?;
    }
    Ok(())
}

/// Records an Event for a Service. The name is deterministic, so a problem is reported only once
/// until its Event expires.
async fn record_event(
    handle: &Handle,
    service: &Value,
    (reason, note): (&str, &str),
    now: Timestamp,
) -> Result<(), String> {
    let namespace = meta::namespace(service);
    let name = meta::name(service);
    let digest = hex::encode(Sha256::digest(format!("{} {reason} {note}", meta::uid(service))));
    let event = json!({
        "apiVersion": EVENTS_V1.api_version(),
        "kind": EVENTS_V1.kind,
        "metadata": { "name": format!("{name}.{}", &digest[..16]), "namespace": namespace },
        "eventTime": format!("{now:.6}"),
        "type": "Warning",
        "reason": reason,
        "action": "PortAllocation",
        "note": note,
        "reportingController": CONTROLLER,
        "reportingInstance": CONTROLLER,
        "regarding": {
            "apiVersion": "v1", "kind": SERVICES.kind, "namespace": namespace, "name": name,
            "uid": meta::uid(service), "resourceVersion": meta::resource_version(service),
        },
    });
    let request = Request::builder().method(Method::POST).uri(EVENTS_V1.path(namespace, ""));
    let request =
        request.header("content-type", "application/json").body(Bytes::from(event.to_string()));
    let answer =
        handle.call(UserInfo::apiserver(), request.map_err(|error| error.to_string())?).await;
    match answer.status().as_u16() {
        201 | 409 => Ok(()),
        code => Err(format!("creating the Event failed with status {code}")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing;

    fn service(name: &str, port: u16) -> Value {
        json!({
            "metadata": {"name": name},
            "spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]},
        })
    }

    #[test]
    fn compare_finds_duplicate_missing_out_of_range_and_leaked_ports() {
        let services =
            [service("a", 30_001), service("b", 30_001), service("c", 30_002), service("d", 80)];
        let findings = compare(&services, &BTreeSet::from([30_001, 30_009]), NodePorts::default());
        let problems = vec![
            (1, 30_001, Problem::Duplicate),
            (2, 30_002, Problem::NotAllocated),
            (3, 80, Problem::OutOfRange),
        ];
        assert_eq!(findings, Findings { problems, leaked: vec![30_009] });
        assert_eq!(
            compare(&services[..1], &BTreeSet::from([30_001]), NodePorts::default()),
            Findings::default()
        );
    }

    async fn put(handle: &Handle, key: String, value: String) {
        let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        handle.server().options.kv.put(put).await.unwrap();
    }

    async fn exists(handle: &Handle, port: u16) -> bool {
        let request = pb::RangeRequest { key: ports::key(port).into(), ..Default::default() };
        !handle.server().options.kv.range(request).await.unwrap().kvs.is_empty()
    }

    #[tokio::test]
    async fn repair_allocates_and_releases_ports_and_records_events() {
        let handle = testing::server().await;
        for (name, port) in [("a", 30_001), ("b", 30_002)] {
            let mut object = service(name, port);
            object["apiVersion"] = json!("v1");
            object["kind"] = json!("Service");
            let path = "/api/v1/namespaces/default/services";
            assert_eq!(
                testing::send(&handle, Method::POST, path, &[], object.to_string()).await.code,
                201
            );
        }
        // Simulate a restored store: one port is unallocated, one is leaked, and one is used by two
        // Services.
        let gone = pb::DeleteRangeRequest { key: ports::key(30_001).into(), ..Default::default() };
        handle.server().options.kv.delete_range(gone).await.unwrap();
        put(&handle, ports::key(30_500), "default/gone".to_owned()).await;
        let mut other =
            testing::send(&handle, Method::GET, "/api/v1/namespaces/default/services/b", &[], "")
                .await
                .json();
        other["metadata"]["name"] = json!("c");
        other["metadata"]["uid"] = json!("c");
        other["metadata"]["creationTimestamp"] = json!("2999-01-01T00:00:00Z");
        other["metadata"].as_object_mut().unwrap().remove("resourceVersion");
        put(&handle, "/registry/services/specs/default/c".to_owned(), other.to_string()).await;
        let metrics = Metrics::default();
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        for _ in 0..2 {
            once(&handle, &metrics, Timestamp::now()).await.unwrap();
        }
        assert!(
            exists(&handle, 30_001).await
                && exists(&handle, 30_002).await
                && !exists(&handle, 30_500).await
        );
        let events = testing::send(
            &handle,
            Method::GET,
            "/apis/events.k8s.io/v1/namespaces/default/events",
            &[],
            "",
        )
        .await
        .json();
        let event = |event: &Value| {
            (event["reason"].clone(), event["regarding"]["name"].clone(), event["note"].clone())
        };
        let mut events: Vec<_> = events["items"].as_array().unwrap().iter().map(event).collect();
        events.sort_by_key(|(reason, ..)| reason.to_string());
        let expected = [
            (
                "PortAlreadyAllocated",
                "c",
                "Port 30002 was assigned to multiple services; please recreate service",
            ),
            ("PortNotAllocated", "a", "Port 30001 is not allocated; repairing"),
        ];
        assert_eq!(
            events,
            expected.map(|(reason, name, note)| (json!(reason), json!(name), json!(note)))
        );
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "apiserver_nodeport_repair_port_errors_total{type=\"repair\"} 1",
            "apiserver_nodeport_repair_port_errors_total{type=\"leak\"} 1",
            "apiserver_nodeport_repair_port_errors_total{type=\"duplicate\"} 2",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[tokio::test]
    async fn failure_to_record_event_does_not_block_repair() {
        let handle = testing::server().await;
        let namespace = json!({"metadata": {"name": "going"}});
        for (path, object) in [
            ("/api/v1/namespaces", namespace),
            ("/api/v1/namespaces/going/services", service("a", 30_001)),
        ] {
            assert_eq!(
                testing::send(&handle, Method::POST, path, &[], object.to_string()).await.code,
                201
            );
        }
        assert_eq!(
            testing::send(&handle, Method::DELETE, "/api/v1/namespaces/going", &[], "").await.code,
            200
        );
        let gone = pb::DeleteRangeRequest { key: ports::key(30_001).into(), ..Default::default() };
        handle.server().options.kv.delete_range(gone).await.unwrap();
        put(&handle, ports::key(30_500), "default/gone".to_owned()).await;
        once(&handle, &Metrics::default(), Timestamp::now()).await.unwrap();
        assert!(exists(&handle, 30_001).await && !exists(&handle, 30_500).await);
    }
}
