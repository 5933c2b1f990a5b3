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

use anyhow::{Context, bail};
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

use super::{NodePortRange, ports};
use crate::{
    auth::UserInfo,
    lasting_failures,
    service::Handle,
    storage::{Condition, ListOptions, VersionMatch, keys},
};

/// Interval between repair passes.
const REPAIR_INTERVAL: Duration = Duration::from_secs(180);
/// Delay before the first pass.
const INITIAL_DELAY: Duration = Duration::from_secs(10);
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
    fn metric_label(self) -> &'static str {
        match self {
            Self::NotAllocated => "repair",
            Self::Duplicate => "duplicate",
            Self::OutOfRange => "outOfRange",
        }
    }

    fn event_reason(self) -> &'static str {
        match self {
            Self::NotAllocated => "PortNotAllocated",
            Self::Duplicate => "PortAlreadyAllocated",
            Self::OutOfRange => "PortOutOfRange",
        }
    }

    fn event_note(self, port: u16, range: NodePortRange) -> String {
        match self {
            Self::NotAllocated => format!("Port {port} is not allocated; repairing"),
            Self::Duplicate => {
                format!("Port {port} was assigned to multiple services; please recreate service")
            }
            Self::OutOfRange => {
                format!("Port {port} is not within the port range {range}; please recreate service")
            }
        }
    }
}

/// A problem with one node port of a Service.
#[derive(Debug, PartialEq, Eq)]
struct PortProblem {
    service_index: usize,
    port: u16,
    problem: Problem,
}

/// The result of [`compare`].
#[derive(Debug, Default, PartialEq, Eq)]
struct Findings {
    problems: Vec<PortProblem>,
    /// Allocated ports that no Service uses.
    leaked: Vec<u16>,
}

/// Compares Services, sorted oldest first, with the allocated ports. Pure.
fn compare(services: &[Value], allocated: &BTreeSet<u16>, range: NodePortRange) -> Findings {
    let mut used_ports = BTreeSet::new();
    let mut findings = Findings::default();
    for (service_index, service) in services.iter().enumerate() {
        for port in ports::used_by(service) {
            let problem = if !range.contains(port) {
                Problem::OutOfRange
            } else if !used_ports.insert(port) {
                Problem::Duplicate
            } else if !allocated.contains(&port) {
                Problem::NotAllocated
            } else {
                continue;
            };
            findings.problems.push(PortProblem { service_index, port, problem });
        }
    }
    findings.leaked = allocated.difference(&used_ports).copied().collect();
    findings
}

/// Runs repair passes periodically until cancelled.
pub async fn run(handle: Handle, metrics: Metrics, cancel: CancellationToken) {
    let mut delay = INITIAL_DELAY;
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(delay) => delay = REPAIR_INTERVAL,
        }
        let leadership = *handle.server().options.kv.leadership().borrow();
        if leadership.leader_id != Some(leadership.member_id) {
            continue;
        }
        let repaired = repair(&handle, &metrics, Timestamp::now()).await;
        lasting_failures::NODE_PORT_REPAIR.record("", &repaired);
        if let Err(error) = repaired {
            metrics.failures.inc();
            tracing::warn!(error = format!("{error:#}"), "node port repair failed");
        }
    }
}

/// Runs one repair pass.
async fn repair(handle: &Handle, metrics: &Metrics, now: Timestamp) -> anyhow::Result<()> {
    let storage = &handle.server().storage;
    let request = pb::RangeRequest {
        key: Bytes::from_static(ports::PREFIX.as_bytes()),
        range_end: keys::range_end(ports::PREFIX),
        ..pb::RangeRequest::default()
    };
    let response = storage.kv.range(request).await?;
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    let port = |key_value: &kontiki_proto::mvccpb::KeyValue| {
        ports::from_key(std::str::from_utf8(&key_value.key).ok()?)
    };
    let allocated: BTreeMap<u16, i64> = response
        .kvs
        .iter()
        .filter_map(|key_value| Some((port(key_value)?, key_value.mod_revision)))
        .collect();
    let resource = registry::find_by_key(&SERVICES).context("Services are not served")?;
    let options = ListOptions { version: VersionMatch::Exact(revision), ..ListOptions::default() };
    let page = storage.list(resource, &options).await?;
    let mut services: Vec<Value> =
        page.objects.iter().map(|object| object.encoded.value()).collect();
    let creation_order = |service: &Value| {
        (meta::text(service, "creationTimestamp").to_owned(), meta::uid(service).to_owned())
    };
    services.sort_by_key(creation_order);
    let range = handle.server().options.settings.node_ports;
    let findings = compare(&services, &allocated.keys().copied().collect(), range);
    for PortProblem { service_index, port, problem } in findings.problems {
        let reason = problem.event_reason();
        let note = problem.event_note(port, range);
        metrics.ports.get_or_create(&Labels { r#type: problem.metric_label() }).inc();
        let service = &services[service_index];
        let namespace = meta::namespace(service);
        let name = meta::name(service);
        tracing::warn!(namespace, name, port, reason, "found an inconsistent node port allocation");
        if problem == Problem::NotAllocated {
            let version = meta::resource_version(service).parse().unwrap_or(0);
            let service_key = keys::object(resource, namespace, name);
            let conditions =
                [Condition::ModifiedAt(service_key, version), Condition::Absent(ports::key(port))];
            let value = Bytes::from(format!("{namespace}/{name}"));
            storage.put_if(&conditions, &ports::key(port), value).await?;
        }
        // A terminating namespace rejects Events; that must not block the repair of other ports.
        if let Err(error) = record_event(handle, service, reason, &note, now).await {
            tracing::debug!(
                namespace,
                name,
                error = format!("{error:#}"),
                "cannot record an Event for a node port problem"
            );
        }
    }
    for port in findings.leaked {
        metrics.ports.get_or_create(&Labels { r#type: "leak" }).inc();
        tracing::warn!(port, "releasing a leaked node port that no Service uses");
        let revision = allocated.get(&port).copied().unwrap_or(0);
        let conditions = [Condition::ModifiedAt(ports::key(port), revision)];
        storage.delete_if(&conditions, &ports::key(port)).await?;
    }
    Ok(())
}

/// Records an Event for a Service. The name is deterministic, so a problem is reported only once
/// until its Event expires.
async fn record_event(
    handle: &Handle,
    service: &Value,
    reason: &str,
    note: &str,
    now: Timestamp,
) -> anyhow::Result<()> {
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
    let response = handle.call(UserInfo::apiserver(), request?).await;
    match response.status().as_u16() {
        201 | 409 => Ok(()),
        code => bail!("creating the Event failed with status {code}"),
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
        let findings =
            compare(&services, &BTreeSet::from([30_001, 30_009]), NodePortRange::default());
        let problems = vec![
            PortProblem { service_index: 1, port: 30_001, problem: Problem::Duplicate },
            PortProblem { service_index: 2, port: 30_002, problem: Problem::NotAllocated },
            PortProblem { service_index: 3, port: 80, problem: Problem::OutOfRange },
        ];
        assert_eq!(findings, Findings { problems, leaked: vec![30_009] });
        assert_eq!(
            compare(&services[..1], &BTreeSet::from([30_001]), NodePortRange::default()),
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
        let delete =
            pb::DeleteRangeRequest { key: ports::key(30_001).into(), ..Default::default() };
        handle.server().options.kv.delete_range(delete).await.unwrap();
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
            repair(&handle, &metrics, Timestamp::now()).await.unwrap();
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
        let delete =
            pb::DeleteRangeRequest { key: ports::key(30_001).into(), ..Default::default() };
        handle.server().options.kv.delete_range(delete).await.unwrap();
        put(&handle, ports::key(30_500), "default/gone".to_owned()).await;
        repair(&handle, &Metrics::default(), Timestamp::now()).await.unwrap();
        assert!(exists(&handle, 30_001).await && !exists(&handle, 30_500).await);
    }
}
