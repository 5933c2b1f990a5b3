//! `/healthz`, `/livez` and `/readyz`: liveness and readiness checks.
//!
//! The checks have kube-apiserver's names, because probes and dashboards request them individually.
//! `secrets-decryption` is Kontiki's own.
//! <https://kubernetes.io/docs/reference/using-api/health-checks/>

use std::collections::BTreeMap;

use http::{HeaderValue, Response, StatusCode, header};
use kontiki_api::{registry, resources::SECRETS, status::Status};
use parking_lot::Mutex;

use crate::{
    response::{self, Body},
    service::{ApiServer, Call},
};

/// The result of one health check.
#[derive(Clone, Debug)]
pub struct Check {
    pub name: &'static str,
    /// `None` if the check passed.
    pub error: Option<String>,
}

impl Check {
    fn passed(name: &'static str) -> Self {
        Self { name, error: None }
    }

    /// A check that fails with `error` unless `is_healthy`.
    fn new(name: &'static str, is_healthy: bool, error: &str) -> Self {
        Self { name, error: (!is_healthy).then(|| error.to_owned()) }
    }
}

/// The condition under which a post-start hook counts as finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Prerequisite {
    /// Always finished once the server accepts requests.
    Nothing,
    /// The watch cache has synced.
    Cache,
    /// The default cluster objects have been created.
    Bootstrap,
}

/// kube-apiserver's post-start hooks, in its order.
const POST_START_HOOKS: [(&str, Prerequisite); 31] = [
    ("poststarthook/start-apiserver-admission-initializer", Prerequisite::Nothing),
    ("poststarthook/generic-apiserver-start-informers", Prerequisite::Cache),
    ("poststarthook/priority-and-fairness-config-consumer", Prerequisite::Nothing),
    ("poststarthook/priority-and-fairness-filter", Prerequisite::Nothing),
    ("poststarthook/storage-object-count-tracker-hook", Prerequisite::Nothing),
    ("poststarthook/start-apiextensions-informers", Prerequisite::Cache),
    ("poststarthook/start-apiextensions-controllers", Prerequisite::Cache),
    ("poststarthook/crd-informer-synced", Prerequisite::Cache),
    ("poststarthook/start-system-namespaces-controller", Prerequisite::Nothing),
    ("poststarthook/start-cluster-authentication-info-controller", Prerequisite::Nothing),
    ("poststarthook/start-kube-apiserver-identity-lease-controller", Prerequisite::Nothing),
    ("poststarthook/start-kube-apiserver-identity-lease-garbage-collector", Prerequisite::Nothing),
    ("poststarthook/storage-readiness", Prerequisite::Cache),
    ("poststarthook/start-legacy-token-tracking-controller", Prerequisite::Nothing),
    ("poststarthook/start-service-ip-repair-controllers", Prerequisite::Bootstrap),
    ("poststarthook/rbac/bootstrap-roles", Prerequisite::Bootstrap),
    ("poststarthook/scheduling/bootstrap-system-priority-classes", Prerequisite::Bootstrap),
    ("poststarthook/priority-and-fairness-config-producer", Prerequisite::Bootstrap),
    ("poststarthook/bootstrap-controller", Prerequisite::Nothing),
    ("poststarthook/start-kubernetes-service-cidr-controller", Prerequisite::Bootstrap),
    ("poststarthook/aggregator-reload-proxy-client-cert", Prerequisite::Nothing),
    ("poststarthook/start-kube-aggregator-informers", Prerequisite::Cache),
    ("poststarthook/apiservice-status-local-available-controller", Prerequisite::Nothing),
    ("poststarthook/apiservice-status-remote-available-controller", Prerequisite::Nothing),
    ("poststarthook/apiservice-registration-controller", Prerequisite::Nothing),
    ("poststarthook/apiservice-wait-for-first-sync", Prerequisite::Cache),
    ("poststarthook/apiservice-discovery-controller", Prerequisite::Nothing),
    ("poststarthook/kube-apiserver-autoregistration", Prerequisite::Nothing),
    ("autoregister-completion", Prerequisite::Cache),
    ("poststarthook/apiservice-openapi-controller", Prerequisite::Nothing),
    ("poststarthook/apiservice-openapiv3-controller", Prerequisite::Nothing),
];

/// The checks common to all health endpoints.
fn common_checks(server: &ApiServer) -> [Check; 3] {
    let has_leader = server.options.kv.leadership().borrow().leader_id.is_some();
    [
        Check::passed("ping"),
        Check::passed("log"),
        Check::new("etcd", has_leader, "the store has no leader"),
    ]
}

fn post_start_checks(server: &ApiServer) -> impl Iterator<Item = Check> {
    let synced = is_synced(server);
    let bootstrapped = server.is_bootstrapped();
    POST_START_HOOKS.into_iter().map(move |(name, prerequisite)| {
        let is_done = match prerequisite {
            Prerequisite::Nothing => true,
            Prerequisite::Cache => synced,
            Prerequisite::Bootstrap => bootstrapped,
        };
        Check::new(name, is_done, "not finished")
    })
}

fn is_synced(server: &ApiServer) -> bool {
    server.storage.caches.current_revision() > 0
}

fn kms_check(server: &ApiServer) -> Option<Check> {
    server.options.encryption.health().map(|health| Check {
        name: "kms-providers",
        error: health.err().map(|error| format!("{error:#}")),
    })
}

/// The Secrets that a server cannot decrypt or decode.
pub struct UnreadableSecrets {
    /// Whether unreadable Secrets outnumber readable ones. A majority suggests that this server has
    /// the wrong keys, whereas a few corrupted Secrets would affect all servers equally.
    pub is_majority: bool,
    /// Reports the number of unreadable Secrets, and the name and error of the first.
    pub message: String,
}

/// Returns `None` if the server can read every Secret in its cache.
#[must_use]
pub fn unreadable_secrets(server: &ApiServer) -> Option<UnreadableSecrets> {
    let cache = server.storage.caches.get(registry::find_by_key(&SECRETS)?)?;
    let (key, reason) = cache.first_unreadable("")?;
    let unreadable = cache.unreadable_count();
    let readable = cache.len();
    let first = key.strip_prefix(cache.prefix.as_str()).unwrap_or(&key);
    let message = format!(
        "cannot decrypt {unreadable} of {} Secrets, such as {first}: {reason}",
        unreadable + readable
    );
    Some(UnreadableSecrets { is_majority: unreadable > readable, message })
}

/// The `/livez` checks. Post-start hooks always pass, so that a server is not restarted while it is
/// starting.
pub fn liveness(server: &ApiServer) -> Vec<Check> {
    common_checks(server)
        .into_iter()
        .chain(POST_START_HOOKS.map(|(name, _)| Check::passed(name)))
        .collect()
}

/// The `/healthz` checks.
pub fn health(server: &ApiServer) -> Vec<Check> {
    common_checks(server)
        .into_iter()
        .chain(kms_check(server))
        .chain(post_start_checks(server))
        .collect()
}

/// The `/readyz` checks.
pub fn readiness(server: &ApiServer) -> Vec<Check> {
    let [ping, log, store] = common_checks(server);
    let readiness = Check { name: "etcd-readiness", ..store.clone() };
    let cache =
        Check::new("informer-sync", is_synced(server), "the watch cache has not synced yet");
    let is_shutting_down =
        server.shutdown.is_cancelled() || server.options.settings.draining.is_cancelled();
    let shutdown = Check::new("shutdown", !is_shutting_down, "process is shutting down");
    let unreadable = unreadable_secrets(server).filter(|secrets| secrets.is_majority);
    let secrets =
        Check { name: "secrets-decryption", error: unreadable.map(|secrets| secrets.message) };
    let first =
        [ping, log, store, readiness].into_iter().chain(kms_check(server)).chain([secrets, cache]);
    first.chain(post_start_checks(server)).chain([shutdown]).collect()
}

/// Result counts, keyed by endpoint, check name, and `success` or `error`.
#[derive(Default)]
pub struct CheckCounts(Mutex<BTreeMap<(&'static str, &'static str, &'static str), u64>>);

/// Renders the checks as service level indicator (SLI) metrics.
/// <https://kubernetes.io/docs/reference/instrumentation/slis/>
pub fn render_slis(server: &ApiServer) -> String {
    let mut text = "# HELP kubernetes_healthcheck [STABLE] This metric records the result of a \
                    single healthcheck.\n\
                    # TYPE kubernetes_healthcheck gauge\n"
        .to_owned();
    let mut counts = server.health_checks.0.lock();
    for (kind, checks) in
        [("healthz", health(server)), ("livez", liveness(server)), ("readyz", readiness(server))]
    {
        for Check { name, error } in checks {
            let (value, status) = if error.is_none() { (1, "success") } else { (0, "error") };
            text += &format!("kubernetes_healthcheck{{name=\"{name}\",type=\"{kind}\"}} {value}\n");
            *counts.entry((kind, name, status)).or_default() += 1;
        }
    }
    text += "# HELP kubernetes_healthchecks_total [STABLE] This metric records the results of all \
             healthcheck.\n\
             # TYPE kubernetes_healthchecks_total counter\n";
    for ((kind, name, status), count) in counts.iter() {
        text += &format!(
            "kubernetes_healthchecks_total{{name=\"{name}\",status=\"{status}\",type=\"{kind}\"}} \
             {count}\n"
        );
    }
    text
}

/// Responds with the result of all checks, or of the one named in the path.
pub fn handle(call: &Call, checks: &[Check], path: &[&str]) -> Result<Response<Body>, Status> {
    if path.is_empty() {
        let excluded: Vec<&str> = call.info.parameter_values("exclude").collect();
        let (is_healthy, text) = render_checks(
            call.info.path.trim_matches('/'),
            checks,
            &excluded,
            call.info.query.contains_key("verbose"),
        );
        let code = if is_healthy { StatusCode::OK } else { StatusCode::INTERNAL_SERVER_ERROR };
        return Ok(text_response(code, text));
    }
    let name = path.join("/");
    let check = checks.iter().find(|check| check.name == name).ok_or_else(Status::no_such_path)?;
    Ok(match &check.error {
        None => text_response(StatusCode::OK, "ok".to_owned()),
        Some(error) => text_response(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("internal server error: {error}\n"),
        ),
    })
}

fn text_response(code: StatusCode, text: String) -> Response<Body> {
    let mut response = response::text(code, text);
    response
        .headers_mut()
        .insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns whether all checks pass, and the response text. Failure reasons are withheld because
/// this endpoint is public, unlike the endpoints of individual checks.
fn render_checks(
    name: &str,
    checks: &[Check],
    excluded: &[&str],
    is_verbose: bool,
) -> (bool, String) {
    let mut text = String::new();
    let mut is_healthy = true;
    for Check { name: check, error } in checks {
        text += &match error {
            _ if excluded.contains(check) => format!("[+]{check} excluded: ok\n"),
            None => format!("[+]{check} ok\n"),
            Some(_) => {
                is_healthy = false;
                format!("[-]{check} failed: reason withheld\n")
            }
        };
    }
    let mut unknown: Vec<String> = excluded
        .iter()
        .filter(|name| !checks.iter().any(|check| check.name == **name))
        .map(|name| format!("{name:?}"))
        .collect();
    unknown.sort();
    unknown.dedup();
    if !unknown.is_empty() {
        text += &format!(
            "warn: some health checks cannot be excluded: no matches for {}\n",
            unknown.join(",")
        );
    }
    match (is_healthy, is_verbose) {
        (true, false) => (true, "ok".to_owned()),
        (true, true) => (true, format!("{text}{name} check passed\n")),
        (false, _) => (false, format!("{text}{name} check failed\n")),
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::testing::{self, send};

    #[test]
    fn failed_check_is_reported_and_can_be_excluded() {
        let checks = [Check::passed("ping"), Check::new("etcd", false, "secret")];
        let failed = "[+]ping ok\n[-]etcd failed: reason withheld\nreadyz check failed\n";
        assert_eq!(render_checks("readyz", &checks, &[], false), (false, failed.to_owned()));
        assert_eq!(render_checks("readyz", &checks, &["etcd"], false), (true, "ok".to_owned()));
        let warned = "[+]ping ok\n\
                      [+]etcd excluded: ok\n\
                      warn: some health checks cannot be excluded: no matches for \"x\"\n\
                      livez check passed\n";
        assert_eq!(
            render_checks("livez", &checks, &["x", "etcd"], true),
            (true, warned.to_owned())
        );
    }

    #[tokio::test]
    async fn checks_use_kube_apiserver_names() {
        let handle = testing::server().await;
        for path in [
            "/healthz/etcd",
            "/healthz/poststarthook/crd-informer-synced",
            "/livez/ping",
            "/livez/poststarthook/rbac/bootstrap-roles",
            "/metrics/slis",
            "/readyz/etcd-readiness",
            "/readyz/informer-sync",
            "/readyz/shutdown",
        ] {
            let response = send(&handle, Method::GET, path, &[], "").await;
            assert_eq!(response.code, StatusCode::OK, "{path}");
        }
        let missing = send(&handle, Method::GET, "/livez/informer-sync", &[], "").await;
        assert_eq!(missing.code, StatusCode::NOT_FOUND, "informer-sync is not a liveness check");
    }
}
