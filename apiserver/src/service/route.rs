//! The request pipeline: impersonation, flow control and authorization, then routing to a handler
//! by URL.

use futures::FutureExt;
use http::Response;
use jiff::Timestamp;
use kontiki_api::{
    object::meta,
    registry::{self, Resource, reviews::SELF_SUBJECT_RULES_REVIEWS},
    resources::{COMPONENT_STATUSES, NAMESPACES, PODS, SERVICE_ACCOUNTS},
    status::Status,
};
use serde_json::Value;

use super::{ApiServer, Call, connection, extra_routes};
use crate::{
    admission::{self, Operation},
    aggregation,
    audit::{self, EarlyAnnotations},
    auth::{impersonation::Impersonation, token_request},
    authorization::reviews,
    flowcontrol,
    handlers::{binding, body, component_status, delete, encode, paths, read, scale, watch, write},
    limits, negotiate, policy_peers, pretty, proxy,
    response::{self, Body},
};

/// Response headers that report the request's API Priority and Fairness classification.
const FLOW_SCHEMA_UID: &str = "x-kubernetes-pf-flowschema-uid";
const PRIORITY_LEVEL_UID: &str = "x-kubernetes-pf-prioritylevel-uid";

/// Records a failure in the audit event and encodes it in the media type that the client accepts.
fn error_response(call: &Call, status: &Status) -> Response<Body> {
    call.record_status(status);
    if call.grpc.is_some() {
        // The body is for the audit log and the metrics.
        let mut response = response::status(status);
        response.extensions_mut().insert(status.clone());
        return response;
    }
    encode::status(status, &negotiate::accept_status(&call.headers))
}

impl ApiServer {
    /// Handles a REST request: executes it, and adds the headers and the encodings that only HTTP
    /// has.
    pub(crate) async fn handle(&self, mut call: Call, notes: EarlyAnnotations) -> Response<Body> {
        let (mut response, class) = self.execute(&mut call, notes).await;
        if let Some(class) = class {
            for (name, uid) in
                [(FLOW_SCHEMA_UID, class.schema_uid), (PRIORITY_LEVEL_UID, class.level_uid)]
            {
                if let Ok(value) = http::HeaderValue::try_from(uid) {
                    response.headers_mut().insert(name, value);
                }
            }
        }
        call.warnings.write(response.headers_mut());
        // Proxied responses are forwarded unchanged.
        if self.passes_on(&call.info) {
            return response;
        }
        let response = if pretty::is_wanted(&call.info, &call.headers) {
            pretty::indented(response).await
        } else {
            response
        };
        response::compress(&call.headers, response)
    }

    /// Executes, counts and audits a REST or gRPC request. Errors and panics become Status
    /// responses. Also returns the request's flow control class, if it was classified.
    pub(crate) async fn execute(
        &self,
        call: &mut Call,
        notes: EarlyAnnotations,
    ) -> (Response<Body>, Option<flowcontrol::Class>) {
        let began = std::time::Instant::now();
        let series = self.counters.of(&call.info, &call.headers, self.serves(&call.info));
        call.entry = self.begin_entry(call);
        if let Some(entry) = &call.entry {
            notes.0.into_iter().for_each(|(key, value)| entry.annotate(key, value));
        }
        let mut class = None;
        let result = std::panic::AssertUnwindSafe(self.admitted(call, &mut class))
            .catch_unwind()
            .await
            .unwrap_or_else(|_| {
                self.counters.count_panic();
                call.entry.iter().for_each(|entry| entry.panicked());
                Err(Status::internal_error(
                    "this request caused apiserver to panic. Look in the logs for details",
                ))
            });
        let response = result.unwrap_or_else(|status| error_response(call, &status));
        let bytes = http_body::Body::size_hint(response.body()).exact();
        self.counters.count(&series, response.status(), began.elapsed(), bytes);
        match call.entry.clone() {
            Some(entry) => (audit::end_entry(entry, call, response).await, class),
            None => (response, class),
        }
    }

    /// Applies impersonation, then flow control.
    async fn admitted(
        &self,
        call: &mut Call,
        class: &mut Option<flowcontrol::Class>,
    ) -> Result<Response<Body>, Status> {
        if let Some(other) = Impersonation::of(&call.headers)? {
            self.impersonate(call, &other).await?;
        }
        let class = class.insert(self.gate.classify(&call.user, &call.info));
        self.limited(call, class).await
    }

    async fn limited(
        &self,
        call: &mut Call,
        class: &flowcontrol::Class,
    ) -> Result<Response<Body>, Status> {
        if call.info.is_session() {
            return self.authorized(call).await;
        }
        let entered = self.gate.enter(class, flowcontrol::seats(&call.info, &self.storage)).await;
        let permit = entered.map_err(|status| self.record_termination(call, status))?;
        let _in_flight = self.counters.in_flight(&call.info);
        // A watch has no timeout and holds its flow control seat until the response starts. A
        // proxied watch releases the seat immediately.
        let permit = (call.info.verb != "watch" || !self.passes_on(&call.info)).then_some(permit);
        let answer = if call.info.verb == "watch" {
            self.authorized(call).await
        } else {
            let deadline = limits::deadline(
                call.info.parameter("timeout"),
                self.options.settings.request_timeout,
            )?;
            let until = tokio::time::Instant::now() + deadline;
            call.until = Some(until);
            let answer = tokio::time::timeout_at(until, self.authorized(call)).await;
            let late = |_| {
                self.record_termination(
                    call,
                    Status::timeout("request did not complete within the allotted timeout", 0),
                )
            };
            answer.map_err(late)?
        };
        drop(permit);
        answer
    }

    /// Counts a request that flow control or a timeout terminated, and returns `status`.
    fn record_termination(&self, call: &Call, status: Status) -> Status {
        let series = self.counters.of(&call.info, &call.headers, self.serves(&call.info));
        self.counters.count_termination(&series, status.code);
        status
    }

    /// Reads the body unless the request is proxied. Runs after authorization, so unauthorized
    /// clients cannot consume memory, and flow control limits how many bodies are buffered. The
    /// body of a read request is ignored; otherwise a read-only or anonymous client could hold a
    /// flow control seat by sending it slowly.
    pub(super) async fn receive(&self, call: &mut Call) -> Result<(), Status> {
        if !self.passes_on(&call.info)
            && let Some(coming) = call.unread_body.get_mut().take()
            && !call.info.method.is_safe()
        {
            call.body = body::receive(coming).await?;
        }
        // A gRPC call's body is already buffered, so only its size needs checking.
        if call.grpc.is_some() {
            body::within_limit(call.body.len())?;
        }
        audit::record_body(call);
        Ok(())
    }

    async fn authorized(&self, call: &mut Call) -> Result<Response<Body>, Status> {
        if call.info.path.starts_with(extra_routes::PREFIX)
            && let Some(routes) = self.extra_routes.get()
        {
            return Box::pin(self.extra_route(routes.as_ref(), call)).await;
        }
        if let Some(node) = policy_peers::requesting_node(call)
            && Box::pin(policy_peers::is_limited_to_view(self, call)).await?
        {
            return Box::pin(policy_peers::respond(self, call, node)).await;
        }
        self.authorize_call(call).await?;
        self.receive(call).await?;
        if let Some(extension) = self.aggregator.table().of_path(&call.info.path) {
            return Box::pin(aggregation::forward::answer(self, call, extension)).await;
        }
        if !call.info.is_resource {
            return Box::pin(paths::answer(self, call)).await;
        }
        let info = &call.info;
        let resource = self.find(&info.group, &info.version, &info.resource).await?;
        if let Some(warning) = resource.deprecation() {
            call.warnings.add(warning);
            call.entry.iter().for_each(|entry| entry.annotate("k8s.io/deprecated", "true"));
        }
        self.of_resource(call, resource).await
    }

    async fn of_resource(
        &self,
        call: &Call,
        resource: &'static Resource,
    ) -> Result<Response<Body>, Status> {
        self.storage.filled().await?;
        let info = &call.info;
        // Permissions in a namespace must not grant access to cluster-scoped resources.
        let is_itself = resource.key == NAMESPACES && info.name == info.namespace;
        if !resource.key.namespaced && !info.namespace.is_empty() && !is_itself {
            return Err(Status::no_such_path());
        }
        // Only list and watch work across all namespaces.
        if resource.key.namespaced
            && resource.is_stored()
            && info.namespace.is_empty()
            && !matches!(info.verb.as_str(), "list" | "watch")
        {
            // For a custom resource, a path without a namespace returns 404 instead of 405.
            let is_served = info.name.is_empty() && resource.strategy.custom().is_none();
            return Err(if is_served {
                Status::method_not_allowed()
            } else {
                Status::no_such_path()
            });
        }
        // Rare or large handlers are boxed: unboxed futures enlarge the future that is moved for
        // every request.
        if !info.subresource.is_empty() {
            // On the deprecated `/watch/` paths, any method is authorized as `watch`, which must
            // not permit other operations.
            if info.verb == "watch" {
                return Err(Status::no_such_path());
            }
            return Box::pin(self.subresource(call, resource)).await;
        }
        if !resource.is_stored() && !info.name.is_empty() && resource.key != COMPONENT_STATUSES {
            return Err(Status::no_such_path());
        }
        let misplaced = match info.verb.as_str() {
            "create" => !info.name.is_empty(),
            "update" | "patch" => info.name.is_empty(),
            "watch" => info.method != http::Method::GET,
            _ => info.method == http::Method::HEAD,
        };
        if misplaced || !resource.verbs.contains(&info.verb.as_str()) {
            return Err(Status::method_not_allowed());
        }
        if resource.key == COMPONENT_STATUSES {
            return component_status::answer(self, call, resource);
        }
        if !resource.is_stored() {
            return Box::pin(self.review(call, resource)).await;
        }
        match info.verb.as_str() {
            "get" => read::get(self, call, resource).await,
            "list" => read::list(self, call, resource).await,
            "watch" => watch::run(self, call, resource).await,
            "create" => write::create(self, call, resource).await,
            "update" => Box::pin(write::update(self, call, resource, write::Part::Main)).await,
            "patch" => Box::pin(write::patch(self, call, resource, write::Part::Main)).await,
            "delete" => Box::pin(delete::one(self, call, resource)).await,
            "deletecollection" => Box::pin(delete::collection(self, call, resource)).await,
            _ => Err(Status::method_not_allowed()),
        }
    }

    /// Looks up a resource. On a miss, waits for the cache to catch up, in case its CRD was just
    /// created.
    pub async fn find(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Result<&'static Resource, Status> {
        let known = || {
            registry::find(group, version, plural)
                .or_else(|| self.storage.caches.custom.find(group, version, plural))
        };
        if let Some(resource) = known() {
            return Ok(resource);
        }
        if group.contains('.') {
            self.storage.catch_up().await?;
        }
        known().ok_or_else(Status::no_such_path)
    }

    async fn subresource(
        &self,
        call: &Call,
        resource: &'static Resource,
    ) -> Result<Response<Body>, Status> {
        let info = &call.info;
        // Connect requests have side effects in the backend, so they cannot be dry-run.
        if info.is_connection() && info.query.contains_key("dryRun") {
            return Err(Status::bad_request("dryRun is not supported"));
        }
        let key = &resource.key;
        let is_custom = resource.strategy.custom().is_some();
        let Some(part) = resource.subresource(&info.subresource) else {
            return Err(if is_custom {
                Status::not_found(key.group, key.plural, &info.name)
            } else {
                Status::no_such_path()
            });
        };
        if part.name == "proxy" {
            self.admit_connection(call, resource, part.kind).await?;
            return proxy::answer(self, call, resource).await;
        }
        if !part.verbs.contains(&info.verb.as_str()) {
            let refusal = Status::method_not_supported(key.group, key.plural, &info.verb);
            return Err(if is_custom { refusal } else { Status::method_not_allowed() });
        }
        match (part.name, info.verb.as_str()) {
            ("scale", _) => scale::answer(self, call, resource).await,
            ("binding", _) => binding::bind(self, call, resource).await,
            ("eviction", _) if resource.key == PODS => {
                crate::eviction::evict(self, call, resource).await
            }
            ("token", _) if resource.key == SERVICE_ACCOUNTS => {
                let mut request = body::decode_part(call, resource, part)?;
                write::check_namespace(&mut request, resource, &info.namespace)?;
                token_request::set_defaults(&mut request);
                let sent_request =
                    admission::Request::of(call, resource, Operation::Create, &info.name)?;
                self.admission.mutate(&sent_request, &mut request, &Value::Null).await?;
                // Default the audiences only after mutating admission, which must be able to detect
                // that a node requested none.
                token_request::complete(&self.authenticator, &info.name, &mut request);
                self.admission.validate(&sent_request, &request, &Value::Null).await?;
                call.warnings.extend(token_request::shorten(
                    &mut request,
                    self.options.settings.token_life_max,
                ));
                let now = Timestamp::now();
                let issued = token_request::answer(
                    &self.authenticator,
                    &info.namespace,
                    &info.name,
                    request,
                    now,
                )
                .await?;
                let (answer, credential) = issued;
                call.entry
                    .iter()
                    .for_each(|entry| entry.annotate(token_request::ISSUED, credential.as_str()));
                let accepted = negotiate::accept_without_tables(&call.headers)?;
                encode::value_in(http::StatusCode::CREATED, &answer, &accepted)
            }
            ("log", _) if resource.key == PODS => crate::kubelet::logs(self, call).await,
            ("exec" | "attach", _) if resource.key == PODS => {
                let options = self.admit_connection(call, resource, part.kind).await?;
                self.may_connect(call).await?;
                crate::kubelet::session(self, call, part.name, &options).await
            }
            ("portforward", _) if resource.key == PODS => {
                let options = self.admit_connection(call, resource, part.kind).await?;
                self.may_connect(call).await?;
                crate::kubelet::port_forward(self, call, &options).await
            }
            // Connect subresources are not views of the stored object.
            _ if part.kind.ends_with("Options") => Err(Status::no_such_path()),
            (_, "get") => read::get(self, call, resource).await,
            (name, "update") => write::update(self, call, resource, write::Part::of(name)).await,
            (name, "patch") => write::patch(self, call, resource, write::Part::of(name)).await,
            _ => Err(Status::method_not_allowed()),
        }
    }

    /// Runs admission on a connect request and returns the resulting options.
    async fn admit_connection(
        &self,
        call: &Call,
        resource: &'static Resource,
        kind: &str,
    ) -> Result<Value, Status> {
        let mut options = connection::options(kind, &call.info)?;
        self.admit(call, resource, Operation::Connect, &call.info.name, &mut options).await?;
        Ok(options)
    }

    /// Runs admission for objects that are not stored: connect options and reviews.
    async fn admit(
        &self,
        call: &Call,
        resource: &'static Resource,
        operation: Operation,
        name: &str,
        object: &mut Value,
    ) -> Result<(), Status> {
        let request = admission::Request::of(call, resource, operation, name)?;
        self.admission.admit(&request, object, &Value::Null).await
    }

    async fn review(
        &self,
        call: &Call,
        resource: &'static Resource,
    ) -> Result<Response<Body>, Status> {
        let key = &resource.key;
        if key.kind == "Binding" {
            return binding::bind(self, call, resource).await;
        }
        let accepted = negotiate::accept_without_tables(&call.headers)?;
        let mut review = body::decode_new(call, resource)?;
        write::check_namespace(&mut review, resource, &call.info.namespace)?;
        // Most reviews must not have a name, but admission receives any name that was set.
        let name = meta::name(&review).to_owned();
        self.admit(call, resource, Operation::Create, &name, &mut review).await?;
        let answer = if key.group == "authentication.k8s.io" {
            crate::auth::reviews::answer(
                &self.authenticator,
                key,
                &call.user,
                review,
                Timestamp::now(),
            )
            .await?
        } else {
            let status = if *key == SELF_SUBJECT_RULES_REVIEWS {
                reviews::rules_status(
                    &self.access.authorizer,
                    self.access.chain.have_webhook(),
                    &call.user,
                    &review["spec"],
                )?
            } else {
                let query = reviews::parse_query(key, &call.info.namespace, &call.user, &review)?;
                let decision = self.access.decide(&query.user, &query.wanted).await?;
                query.answered(decision)
            };
            reviews::answered(key, review, status)
        };
        encode::value_in(http::StatusCode::CREATED, &answer, &accepted)
    }
}
