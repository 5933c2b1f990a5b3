//! Container requests for extended resources, such as `example.com/gpu`.

use kontiki_api::quantity::Quantity;

use super::pod::raw_spec::RawSpec;

/// One container's request for one extended resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtendedRequest {
    /// Index of the container in its pod; init containers come first.
    pub container_index: usize,
    pub container: String,
    /// Whether the container exits before the next one starts (a non-sidecar init container).
    pub runs_to_completion: bool,
    pub resource: String,
    /// Index of this request among the container's requests, sorted by name.
    pub request_index: usize,
    /// Always positive.
    pub amount: i64,
}

/// The extended resource requests in a pod `spec`, in container order.
pub(super) fn requests(spec: &RawSpec) -> Vec<ExtendedRequest> {
    let init = spec.init_containers.iter().map(|container| (container, !container.is_sidecar()));
    let containers = init.chain(spec.containers.iter().map(|container| (container, false)));
    let mut requests = Vec::new();
    for (container_index, (container, runs_to_completion)) in containers.enumerate() {
        let resources = container.resources.requests.iter().enumerate();
        for (request_index, (resource, amount)) in
            resources.filter(|(_, (name, _))| name.contains('/'))
        {
            let amount =
                amount.as_str().and_then(|text| text.parse().ok()).map_or(0, Quantity::value);
            if amount > 0 {
                requests.push(ExtendedRequest {
                    container_index,
                    container: container.name.clone(),
                    runs_to_completion,
                    resource: resource.clone(),
                    request_index,
                    amount,
                });
            }
        }
    }
    requests
}
