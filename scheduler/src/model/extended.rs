//! Container requests for extended resources, such as `example.com/gpu`.

use serde_json::Value;

/// What one container asks for of one such resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtendedRequest {
    /// Number of the container in its pod; init containers come first.
    pub number: usize,
    /// Name of the container.
    pub container: String,
    /// Whether the container ends before the next one begins.
    pub passes: bool,
    /// The resource.
    pub resource: String,
    /// How many of the container's requests have names that come before this one.
    pub place: usize,
    /// How much; never nothing.
    pub amount: i64,
}

/// What the containers of a pod's `spec` ask for, in their order.
pub fn requests(spec: &Value) -> Vec<ExtendedRequest> {
    let list = |field: &str| spec[field].as_array().map(Vec::as_slice).unwrap_or_default();
    let init = list("initContainers").iter().map(|container| (container, container["restartPolicy"] != "Always"));
    let all = init.chain(list("containers").iter().map(|container| (container, false)));
    let mut found = Vec::new();
    for (number, (container, passes)) in all.enumerate() {
        let requests = || container["resources"]["requests"].as_object().into_iter().flatten();
        for (resource, amount) in requests().filter(|(name, _)| name.contains('/')) {
            let amount = amount.as_str().and_then(|text| text.parse::<kontiki_api::quantity::Quantity>().ok());
            let amount = amount.map_or(0, |amount| amount.whole());
            if amount > 0 {
                found.push(ExtendedRequest {
                    number,
                    container: container["name"].as_str().unwrap_or_default().to_owned(),
                    passes,
                    resource: resource.clone(),
                    place: requests().filter(|(name, _)| *name < resource).count(),
                    amount,
                });
            }
        }
    }
    found
}
