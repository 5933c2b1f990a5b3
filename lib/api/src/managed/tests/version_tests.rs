//! Field ownership across HPA v1 and v2, which represent the CPU target with different fields.

use super::*;
use crate::registry::{self, Resource, versions::BuiltInVersions};

fn resource(version: &str) -> &'static Resource {
    registry::find("autoscaling", version, "horizontalpodautoscalers").unwrap()
}

fn apply_in(
    version: &str,
    live: Option<&Value>,
    manager: &str,
    spec: &Value,
    force: bool,
) -> Result<Value, Status> {
    let resource = resource(version);
    let api_version = format!("autoscaling/{version}");
    let mut config = json!({
        "apiVersion": api_version,
        "kind": "HorizontalPodAutoscaler",
        "metadata": {"name": "a", "namespace": "b"},
    });
    config["spec"] = spec.clone();
    let writer = Writer { manager, api_version: &api_version, subresource: "", now: at(1) };
    let ignored = FieldSet::from_paths(&[&["status"]]);
    let request = ApplyParams {
        config: &config,
        writer,
        kind: "HorizontalPodAutoscaler",
        force,
        ignored: &ignored,
    };
    let live = live.map(|live| resource.to_served(live.clone()));
    let object_schema = ObjectSchema::for_type(resource.type_().unwrap());
    let applied = apply(&object_schema, &BuiltInVersions(resource), live.as_ref(), &request)?;
    Ok(resource.to_stored(applied))
}

fn v1(utilization: i64) -> Value {
    json!({
        "maxReplicas": 3,
        "targetCPUUtilizationPercentage": utilization,
        "scaleTargetRef": {"kind": "Deployment", "name": "web"},
    })
}

fn v2(utilization: i64) -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": utilization});
    json!({"metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}]})
}

fn utilization(stored: &Value) -> &Value {
    &stored["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"]
}

#[test]
fn apply_conflicts_with_owner_in_another_version() {
    let live = apply_in("v1", None, "one", &v1(50), false).unwrap();
    assert_eq!(utilization(&live), 50);
    let error = apply_in("v2", Some(&live), "two", &v2(60), false).unwrap_err();
    assert_eq!(error.code, 409);
    assert!(error.message.contains(".spec.targetCPUUtilizationPercentage"), "{}", error.message);
    let same = apply_in("v2", Some(&live), "two", &v2(50), false).unwrap();
    assert_eq!(owners(&same).len(), 2, "managers that apply the same value share ownership");
    let forced = apply_in("v2", Some(&live), "two", &v2(60), true).unwrap();
    assert_eq!(utilization(&forced), 60);
    let owners = owners(&forced);
    assert_eq!(
        owners[0].1,
        json!({"f:spec": {"f:maxReplicas": {}, "f:scaleTargetRef": {}}}),
        "the first manager loses ownership of the CPU target"
    );
    assert_eq!(owners[1].1, json!({"f:spec": {"f:metrics": {}}}));
}

#[test]
fn update_takes_ownership_from_manager_in_another_version() {
    let live = apply_in("v1", None, "one", &v1(50), false).unwrap();
    let mut new = live.clone();
    new["spec"]["metrics"] = v2(70)["metrics"].clone();
    let writer =
        Writer { manager: "tool", api_version: "autoscaling/v2", subresource: "", now: at(2) };
    let object_schema = ObjectSchema::for_type(resource("v2").type_().unwrap());
    update(
        &object_schema,
        &BuiltInVersions(resource("v2")),
        &live,
        &mut new,
        &FieldSet::default(),
        &writer,
    );
    let owners = owners(&new);
    assert_eq!(
        owners[0],
        ("one Apply".to_owned(), json!({"f:spec": {"f:maxReplicas": {}, "f:scaleTargetRef": {}}}))
    );
    assert_eq!(owners[1], ("tool Update".to_owned(), json!({"f:spec": {"f:metrics": {}}})));
}

#[test]
fn fields_applied_in_another_version_are_pruned_when_omitted() {
    let mut spec = v1(50);
    spec["minReplicas"] = json!(2);
    let live = apply_in("v1", None, "one", &spec, false).unwrap();
    assert_eq!(live["spec"]["minReplicas"], 2);
    let mut desired = v2(50);
    desired["maxReplicas"] = json!(3);
    desired["scaleTargetRef"] = json!({"kind": "Deployment", "name": "web"});
    let next = apply_in("v2", Some(&live), "one", &desired, false).unwrap();
    assert_eq!((next["spec"].get("minReplicas"), utilization(&next)), (None, &json!(50)));
    assert_eq!(next["metadata"]["managedFields"][0]["apiVersion"], "autoscaling/v2");
    assert_eq!(owners(&next).len(), 1);
}
