//! Tests of how the scheduling loop allocates and releases ResourceClaims.

use super::*;

/// Stores claim `c` in the cache as unallocated at `version`.
fn observe_claim(driver: &mut Driver, version: &str) {
    let claim = json!({
        "metadata": {"name": "c", "namespace": "n", "uid": "c", "resourceVersion": version},
    });
    driver.cluster.devices.set_claim(
        ("n".into(), "c".into()),
        Some(Arc::new(serde_json::from_value(claim).unwrap())),
    );
}

#[tokio::test(start_paused = true)]
async fn written_allocation_stays_assumed_until_a_newer_version_is_observed() {
    let written = json!({"name": "c", "namespace": "n", "uid": "c", "resourceVersion": "10"});
    for (failed, seen, is_assumed) in
        [(true, "9", true), (false, "9", true), (true, "11", false), (false, "11", false)]
    {
        let (_, client) = echo(Value::Null);
        let (mut driver, _bind_results) =
            Driver::new(Options::new(client, "test".to_owned()), &CancellationToken::new());
        driver.cluster.devices.assume("c", Vec::new());
        observe_claim(&mut driver, seen);
        let claims = vec!["c".to_owned()];
        let written_claims = vec![serde_json::from_value(written.clone()).unwrap()];
        driver.on_bind_done(
            &BindResult {
                failed,
                claims,
                written_claims,
                ..failed_binding(pod("p", json!({}), json!({})))
            },
            Instant::now(),
        );
        assert_eq!(driver.cluster.devices.is_assumed("c"), is_assumed, "{failed} {seen}");
        observe_claim(&mut driver, "12");
        assert!(
            !driver.cluster.devices.is_assumed("c"),
            "the devices were released before the allocation was observed"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn device_selector_error_is_reported_as_scheduler_error() {
    let (api, client) = echo(json!({}));
    let cancel = CancellationToken::new();
    let (mut driver, _bind_results) = Driver::new(Options::new(client, "test".to_owned()), &cancel);
    driver.cluster = cluster([node("a", json!({}), json!({}))]);
    let pool = json!({"name": "a", "generation": 1, "resourceSliceCount": 1});
    let slice = json!({
        "metadata": {"name": "s"},
        "spec": {"driver": "d.org", "pool": pool, "nodeName": "a", "devices": [{"name": "0"}]},
    });
    let selector = json!({"cel": {"expression": "device.attributes['d.org'].none == 1"}});
    let class = json!({"metadata": {"name": "mistaken"}, "spec": {"selectors": [selector]}});
    let request = json!({
        "name": "r",
        "exactly": {"deviceClassName": "mistaken", "allocationMode": "ExactCount", "count": 1},
    });
    let claim = json!({
        "metadata": {"name": "c", "namespace": "n", "uid": "c"},
        "spec": {"devices": {"requests": [request]}},
    });
    let inventory = &mut driver.cluster.devices;
    inventory.slices.insert("s".into(), Arc::new(serde_json::from_value(slice).unwrap()));
    inventory.classes.insert("mistaken".into(), Arc::new(serde_json::from_value(class).unwrap()));
    inventory.set_claim(
        ("n".into(), "c".into()),
        Some(Arc::new(serde_json::from_value(claim).unwrap())),
    );
    driver.cluster.invalidate();
    let claims = json!([{"name": "c", "resourceClaimName": "c"}]);
    driver.queue.set(&pod("p", json!({}), json!({"resourceClaims": claims})), Instant::now());
    let recorded = || {
        let recorded = api.requests.lock();
        let status = recorded.iter().find(|(path, _)| path.ends_with("/pods/p/status"));
        status.map(|(_, patch)| patch["status"]["conditions"][0]["reason"].clone())
    };
    let work = async {
        while driver.schedule_batch(&cancel).await {}
        while recorded().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(1), work).await.is_ok(),
        "the pod's status was not updated"
    );
    assert_eq!(recorded(), Some(json!("SchedulerError")));
    cancel.cancel();
}

#[tokio::test(start_paused = true)]
async fn failed_device_binding_deallocates_claims_without_other_consumers() {
    let result = json!({
        "driver": "d",
        "pool": "p",
        "device": "x",
        "bindingConditions": ["Up"],
        "bindingFailureConditions": ["Broken"],
    });
    let status = |consumers: Value| {
        json!({
            "reservedFor": consumers,
            "allocation": {"devices": {"results": [result]}},
            "devices": [{
                "driver": "d",
                "pool": "p",
                "device": "x",
                "conditions": [{"type": "Broken", "status": "True"}],
            }],
        })
    };
    let requesting_pod = json!({
        "resourceClaims": [
            {"name": "a", "resourceClaimName": "c"},
            {"name": "b", "resourceClaimName": "other"},
        ],
    });
    let requesting_pod = pod("p", json!({}), requesting_pod);
    for (consumers, expected) in [
        (json!([{"uid": "p"}]), json!({"allocation": null, "reservedFor": null, "devices": null})),
        (json!([{"uid": "p"}, {"uid": "q"}]), json!({"reservedFor": [{"uid": "q"}]})),
    ] {
        let claim = json!({
            "metadata": {"name": "c", "namespace": "n", "resourceVersion": "7"},
            "status": status(consumers),
        });
        let (api, client) = echo(claim.clone());
        let failed = claims::wait_for_binding_conditions(
            &client,
            &requesting_pod,
            &[Arc::new(serde_json::from_value(claim).unwrap())],
        )
        .await;
        assert!(matches!(failed, Err(BindError::BindingConditions(_))));
        let recorded = api.requests.lock().clone();
        let paths: Vec<_> =
            recorded.iter().map(|(path, _)| path.rsplit('/').nth(1).unwrap()).collect();
        assert_eq!(
            paths,
            ["c", "other"],
            "all of the pod's claims are released, so that none pins it to the node"
        );
        assert_eq!(
            recorded[0].1,
            json!({"metadata": {"resourceVersion": "7"}, "status": expected})
        );
    }
}
