//! Tests of the metrics endpoints.
use super::*;

async fn scrape(handle: &Handle, path: &str) -> String {
    let response = get(handle, path).await;
    assert_eq!(
        response.headers["content-type"], "text/plain; version=0.0.4; charset=utf-8",
        "{path}"
    );
    String::from_utf8(response.body.to_vec()).unwrap()
}

#[track_caller]
fn assert_has_line(page: &str, line: &str) {
    assert!(page.lines().any(|sample| sample == line), "{line} is missing in:\n{page}");
}

#[tokio::test]
async fn request_metrics_match_kube_apiserver() {
    let handle = with_config_maps(&["a"]).await;
    get(&handle, CONFIG_MAPS_PATH).await;
    get(&handle, &format!("{CONFIG_MAPS_PATH}/a/nothing")).await;
    get(&handle, "/api/v1/endpoints").await;
    let apply = [("content-type", "application/apply-patch+yaml")];
    let manifest =
        json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "b" } }).to_string();
    let response = testing::send(
        &handle,
        Method::PATCH,
        &format!("{CONFIG_MAPS_PATH}/b?fieldManager=m&dryRun=All"),
        &apply,
        manifest,
    )
    .await;
    assert_eq!(response.code, StatusCode::CREATED);
    let page = scrape(&handle, "/metrics").await;
    let line =
        |code: u16, dry_run: &str, resource: &str, scope: &str, verb: &str, version: &str| {
            format!(
                "apiserver_request_total{{code=\"{code}\",dry_run=\"{dry_run}\",\
                 component=\"apiserver\",group=\"\",resource=\"{resource}\",scope=\"{scope}\",\
                 subresource=\"\",verb=\"{verb}\",version=\"{version}\"}} 1"
            )
        };
    assert_has_line(&page, &line(201, "", "configmaps", "resource", "POST", "v1"));
    assert_has_line(&page, &line(200, "", "configmaps", "namespace", "LIST", "v1"));
    assert_has_line(&page, &line(201, "All", "configmaps", "resource", "APPLY", "v1"));
    // The SLI histogram excludes dry runs, and its first bucket is 50 ms.
    let bounds = |metric: &str, verb: &str| -> Vec<&str> {
        let is_matching = |line: &&str| {
            line.contains("resource=\"configmaps\"") && line.contains(&format!("verb=\"{verb}\""))
        };
        let buckets = page
            .lines()
            .filter(|line| line.starts_with(&format!("apiserver_request_{metric}_seconds_bucket")));
        buckets
            .filter(is_matching)
            .filter_map(|line| line.split("le=\"").nth(1)?.split('"').next())
            .collect()
    };
    assert_eq!(bounds("duration", "POST")[..3], ["0.005", "0.025", "0.05"]);
    assert_eq!(bounds("sli_duration", "POST")[..2], ["0.05", "0.1"]);
    assert_eq!((bounds("duration", "APPLY").len(), bounds("sli_duration", "APPLY").len()), (24, 0));
    // Unknown names from clients do not become label values.
    assert_has_line(&page, &line(404, "", "", "resource", "GET", ""));
    assert_has_line(&page, "apiserver_storage_objects{resource=\"configmaps\"} 1");
    assert_has_line(&page, "apiserver_current_inflight_requests{request_kind=\"mutating\"} 0");
    assert_has_line(
        &page,
        "kubernetes_feature_enabled{name=\"RestartAllContainersOnContainerExits\",stage=\"BETA\"} \
         1",
    );
    assert_has_line(
        &page,
        "kubernetes_feature_enabled{name=\"ContainerStopSignals\",stage=\"ALPHA\"} 0",
    );
    let deprecated =
        "group=\"\",removed_release=\"\",resource=\"endpoints\",subresource=\"\",version=\"v1\"";
    assert_has_line(&page, &format!("apiserver_requested_deprecated_apis{{{deprecated}}} 1"));
    let admission_series = "apiserver_admission_controller_admission_duration_seconds_count{name=\"NamespaceLifecycle\",\
                            operation=\"CREATE\"";
    assert!(page.contains(admission_series), "{page}");
    // Other tests share these metrics, so check only that the series exist.
    for (metric, operation) in [
        ("requests_total", "create"),
        ("request_duration_seconds_count", "create"),
        ("requests_total", "list"),
    ] {
        let series = format!(
            "etcd_{metric}{{group=\"\",operation=\"{operation}\",resource=\"configmaps\"}}"
        );
        assert!(page.contains(&series), "{series} is missing in:\n{page}");
    }
}

#[tokio::test]
async fn resource_metrics_report_pod_requests_and_limits() {
    let handle = testing::server().await;
    let resources =
        json!({ "requests": { "cpu": "250m" }, "limits": { "cpu": "1", "memory": "1Ki" } });
    let spec = json!({ "containers": [{ "name": "c", "image": "i", "resources": resources }] });
    let service_account = json!({ "metadata": { "name": "default" } });
    post(&handle, "/api/v1/namespaces/default/serviceaccounts", &service_account).await;
    let pod = json!({ "metadata": { "name": "p" }, "spec": spec });
    let response = post(&handle, "/api/v1/namespaces/default/pods", &pod).await;
    assert_eq!(response.code, StatusCode::CREATED, "{}", response.json());
    let page = testing::eventually(async || {
        Some(scrape(&handle, "/metrics/resources").await).filter(|page| page.contains("\"p\""))
    })
    .await;
    let labels = |resource: &str, unit: &str| {
        format!(
            "{{namespace=\"default\",node=\"\",pod=\"p\",priority=\"0\",resource=\"{resource}\",\
             scheduler=\"default-scheduler\",unit=\"{unit}\"}}"
        )
    };
    assert_has_line(&page, &format!("kube_pod_resource_request{} 0.25", labels("cpu", "cores")));
    assert_has_line(&page, &format!("kube_pod_resource_limit{} 1024.0", labels("memory", "bytes")));
}
