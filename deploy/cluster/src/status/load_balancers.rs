//! Reads the LoadBalancer Services that have no address, with the reason for each.

use anyhow::Result;
use jiff::Timestamp;
use kontiki_api::{
    object::text,
    resources::{EVENTS, ResourceKey, SERVICES},
};
use kontiki_client::{Client, ListParams};
use serde_json::Value;

/// A LoadBalancer Service of the default class that has no address.
pub struct PendingService {
    pub namespace: String,
    pub name: String,
    pub created: Option<Timestamp>,
    /// The message of its latest warning Event or, once that has expired, of a false condition.
    pub warning: Option<String>,
}

async fn list(client: &Client, resource: ResourceKey, selector: &str) -> Result<Vec<Value>> {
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

fn is_pending(service: &Value) -> bool {
    service["spec"]["loadBalancerClass"].is_null()
        && service["metadata"]["deletionTimestamp"].is_null()
        && service["status"]["loadBalancer"]["ingress"][0].is_null()
}

fn describe(service: &Value, events: &[Value]) -> PendingService {
    let time = |object: &Value, pointer: &str| text(object, pointer).parse::<Timestamp>().ok();
    // Times have whole seconds, so the resource version orders the Events of one second.
    let recency = |event: &&Value| {
        let times = ["/lastTimestamp", "/series/lastObservedTime", "/eventTime"];
        let revision = text(event, "/metadata/resourceVersion").parse::<u64>().ok();
        (times.into_iter().filter_map(|pointer| time(event, pointer)).max(), revision)
    };
    let event = events
        .iter()
        .filter(|event| event["involvedObject"]["uid"] == service["metadata"]["uid"])
        .max_by_key(recency);
    let mut conditions = service["status"]["conditions"].as_array().into_iter().flatten();
    let cause = event.or_else(|| conditions.find(|condition| condition["status"] == "False"));
    PendingService {
        namespace: text(service, "/metadata/namespace").to_owned(),
        name: text(service, "/metadata/name").to_owned(),
        created: time(service, "/metadata/creationTimestamp"),
        warning: cause.map(|cause| text(cause, "/message").to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn service_with_an_address_or_of_another_class_is_not_pending() {
        assert!(is_pending(&json!({"status": {"loadBalancer": {"ingress": []}}})));
        assert!(!is_pending(&json!({"status": {"loadBalancer": {"ingress": [{"ip": "::1"}]}}})));
        assert!(!is_pending(&json!({"spec": {"loadBalancerClass": "example.com/other"}})));
    }

    #[test]
    fn warning_is_the_services_latest_event_or_else_its_condition() {
        let conditions = json!([{"status": "False", "message": "condition"}]);
        let service = json!({"metadata": {"uid": "a"}, "status": {"conditions": conditions}});
        let events = [("a", 2, "latest"), ("a", 1, "old"), ("b", 3, "foreign")].map(
            |(uid, second, message)| {
                let time = Timestamp::from_second(second).unwrap();
                json!({"involvedObject": {"uid": uid}, "lastTimestamp": time, "message": message})
            },
        );
        assert_eq!(describe(&service, &events).warning.unwrap(), "latest");
        assert_eq!(describe(&service, &events[2..]).warning.unwrap(), "condition");
    }
}
