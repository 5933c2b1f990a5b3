//! No duplicate actions: a Job that specifies one pod gets exactly one.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::Event;

/// Reports single-pod Jobs that got more than one pod. `pods` holds all Pod events of their
/// namespace.
#[must_use]
pub fn duplicate_pods(pods: &[Event]) -> Vec<String> {
    let mut pods_by_job: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for event in pods {
        if let Some(job) =
            event.object["metadata"]["labels"]["batch.kubernetes.io/job-name"].as_str()
        {
            pods_by_job.entry(job).or_default().insert(&event.name);
        }
    }
    let duplicates = pods_by_job.into_iter().filter(|(_, pods)| pods.len() > 1);
    duplicates.map(|(job, pods)| format!("job {job} got {} pods: {pods:?}", pods.len())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn duplicate_job_pod_is_detected() {
        let event = |name: &str, job: &str| {
            let object = json!({"metadata": {"labels": {"batch.kubernetes.io/job-name": job}}});
            Event { event_type: "ADDED".into(), name: name.into(), version: 0, object }
        };
        assert_eq!(
            duplicate_pods(&[event("a-1", "a"), event("a-1", "a"), event("b-1", "b")]),
            [""; 0]
        );
        assert_eq!(
            duplicate_pods(&[event("a-1", "a"), event("a-2", "a")]),
            ["job a got 2 pods: {\"a-1\", \"a-2\"}"]
        );
    }
}
