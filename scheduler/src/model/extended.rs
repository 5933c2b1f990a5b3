//! Container requests for extended resources, such as `example.com/gpu`.

use serde_json::Value;

/// One container's request for one extended resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtendedRequest {
    /// Index of the container in its pod; init containers come first.
    pub number: usize,
    pub container: String,
    /// Whether the container exits before the next one starts (a non-sidecar init container).
    pub runs_to_completion: bool,
    pub resource: String,
    /// Index of this request among the container's requests, sorted by name.
    pub place: usize,
    /// Always positive.
    pub amount: i64,
}

/// The extended resource requests in a pod `spec`, in container order.
pub fn requests(spec: &Value) -> Vec<ExtendedRequest> {
    let list = |field: &str| spec[field].as_array().map(Vec::as_slice).unwrap_or_default();
    let init = list("initContainers")
        .iter()
        .map(|container| (container, container["restartPolicy"] != "Always"));
    let all = init.chain(list("containers").iter().map(|container| (container, false)));
    let mut found = Vec::new();
    for (number, (container, passes)) in all.enumerate() {
        let requests = || container["resources"]["requests"].as_object().into_iter().flatten();
        for (resource, amount) in requests().filter(|(name, _)| name.contains('/')) {
            let amount = amount
                .as_str()
                .and_then(|text| text.parse::<kontiki_api::quantity::Quantity>().ok());
            let amount = amount.map_or(0, |amount| amount.whole());
            if amount > 0 {
                found.push(ExtendedRequest {
                    number,
                    container: container["name"].as_str().unwrap_or_default().to_owned(),
                    runs_to_completion: passes,
                    resource: resource.clone(),
                    place: requests().filter(|(name, _)| *name < resource).count(),
                    amount,
                });
            }
        }
    }
    found
}
