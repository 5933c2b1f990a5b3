//! Reads the LoadBalancer Services that have no address, with the reason for each.

use anyhow::Result;
use jiff::Timestamp;
use kontiki_api::{
    object::Metadata,
    resources::{EVENTS, ResourceKey, SERVICES},
};
use kontiki_client::{Client, ListParams};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};

/// A LoadBalancer Service of the default class that has no address.
pub struct PendingService {
    pub namespace: String,
    pub name: String,
    pub created: Option<Timestamp>,
    /// The message of its latest warning Event or, once that has expired, of a false condition.
    pub warning: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Service {
    metadata: Metadata,
    spec: ServiceSpec,
    status: ServiceStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceSpec {
    load_balancer_class: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: LoadBalancerStatus,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LoadBalancerStatus {
    ingress: Vec<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    status: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Event {
    metadata: Metadata,
    involved_object: InvolvedObject,
    message: String,
    last_timestamp: Option<Timestamp>,
    event_time: Option<Timestamp>,
    series: Option<EventSeries>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct InvolvedObject {
    uid: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct EventSeries {
    last_observed_time: Option<Timestamp>,
}

impl Event {
    /// Times have whole seconds, so the resource version orders the Events of one second.
    fn recency(&self) -> (Option<Timestamp>, Option<u64>) {
        let observed = self.series.as_ref().and_then(|series| series.last_observed_time);
        let time = self.last_timestamp.max(self.event_time).max(observed);
        (time, self.metadata.resource_version.parse().ok())
    }
}

async fn list<T: DeserializeOwned>(
    client: &Client,
    resource: ResourceKey,
    selector: &str,
) -> Result<Vec<T>> {
    let params = ListParams { field_selector: selector.to_owned(), ..ListParams::default() };
    Ok(client.list(resource, "", &params).await?.items)
}

pub async fn observe(client: &Client) -> Result<Vec<PendingService>> {
    let mut services = list(client, SERVICES, "spec.type=LoadBalancer").await?;
    services.retain(is_pending);
    if services.is_empty() {
        return Ok(Vec::new());
    }
    let events = list(client, EVENTS, "involvedObject.kind=Service,type=Warning").await?;
    Ok(services.iter().map(|service| describe(service, &events)).collect())
}

fn is_pending(service: &Service) -> bool {
    service.spec.load_balancer_class.is_none()
        && service.metadata.deletion_timestamp.is_none()
        && service.status.load_balancer.ingress.is_empty()
}

fn describe(service: &Service, events: &[Event]) -> PendingService {
    let event = events
        .iter()
        .filter(|event| event.involved_object.uid == service.metadata.uid)
        .max_by_key(|event| event.recency());
    let condition = service.status.conditions.iter().find(|condition| condition.status == "False");
    let warning =
        event.map(|event| &event.message).or(condition.map(|condition| &condition.message));
    PendingService {
        namespace: service.metadata.namespace.clone(),
        name: service.metadata.name.clone(),
        created: service.metadata.creation_timestamp,
        warning: warning.cloned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn decode<T: DeserializeOwned>(object: Value) -> T {
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn service_with_an_address_or_of_another_class_is_not_pending() {
        assert!(is_pending(&decode(json!({"status": {"loadBalancer": {"ingress": []}}}))));
        assert!(!is_pending(&decode(
            json!({"status": {"loadBalancer": {"ingress": [{"ip": "::1"}]}}})
        )));
        assert!(!is_pending(&decode(json!({"spec": {"loadBalancerClass": "example.com/other"}}))));
    }

    #[test]
    fn warning_is_the_services_latest_event_or_else_its_condition() {
        let conditions = json!([{"status": "False", "message": "condition"}]);
        let service =
            decode(json!({"metadata": {"uid": "a"}, "status": {"conditions": conditions}}));
        let events = [("a", 2, "latest"), ("a", 1, "old"), ("b", 3, "foreign")].map(
            |(uid, second, message)| {
                let time = Timestamp::from_second(second).unwrap();
                let object = json!({"uid": uid});
                decode(json!({"involvedObject": object, "lastTimestamp": time, "message": message}))
            },
        );
        assert_eq!(describe(&service, &events).warning.unwrap(), "latest");
        assert_eq!(describe(&service, &events[2..]).warning.unwrap(), "condition");
    }
}
