//! Tests of the expiry of Events.

use std::time::Duration;

use super::*;
use crate::{service::Options, settings::Settings};

const EVENTS: &str = "/api/v1/namespaces/default/events";
const EVENT_TTL: Duration = Duration::from_secs(1);

async fn create(handle: &Handle, name: &str) {
    let involved_object = json!({"kind": "Pod", "namespace": "default", "name": "p"});
    let object = json!({
        "metadata": {"name": name},
        "involvedObject": involved_object,
        "reason": "r",
        "type": "Normal",
    });
    assert_eq!(post(handle, EVENTS, &object).await.code, StatusCode::CREATED);
}

#[tokio::test]
async fn event_ttl_restarts_on_each_update() {
    let settings = Settings { event_ttl: EVENT_TTL, ..Settings::default() };
    let handle = testing::server_with(Options { settings, ..testing::options() }).await;
    create(&handle, "again").await;
    let newer = "/apis/events.k8s.io/v1/namespaces/default/events/again";
    let mut ticker = tokio::time::interval(EVENT_TTL / 10);
    for (name, path) in [("first", format!("{EVENTS}/again")), ("second", newer.to_owned())] {
        create(&handle, name).await;
        let recurring = async {
            while get(&handle, &format!("{EVENTS}/{name}")).await.code == StatusCode::OK {
                ticker.tick().await;
                let labels =
                    json!({"metadata": {"labels": {"l": rand::random::<u32>().to_string()}}})
                        .to_string();
                let merge = [("content-type", "application/merge-patch+json")];
                let patched = testing::send(&handle, Method::PATCH, &path, &merge, labels).await;
                assert_eq!(patched.code, StatusCode::OK, "{}", patched.json());
            }
        };
        tokio::time::timeout(EVENT_TTL * 10, recurring).await.unwrap();
    }
    // Without further updates, the Event expires.
    testing::eventually(async || {
        (get(&handle, &format!("{EVENTS}/again")).await.code == StatusCode::NOT_FOUND).then_some(())
    })
    .await;
}
