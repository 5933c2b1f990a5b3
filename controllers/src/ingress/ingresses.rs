//! Compiles an Ingress.
//! <https://kubernetes.io/docs/concepts/services-networking/ingress/>

use std::{collections::BTreeSet, net::IpAddr};

use kontiki_api::records;
use kontiki_routes::{
    Action, Certificate, Claim, Forward, HTTP_PORT, HTTPS_PORT, Host, Listener, Path, Redirect,
    Rewrite, Route,
};
use serde_json::{Value, json};

use super::{
    CLASS, CLASSLESS_ANNOTATION, CONTROLLER,
    annotations::Annotations,
    objects::{Ingress, IngressBackend, Object},
    patterns::{self, covers},
    plan::{Plan, foreign_certificate_message},
    secret::KeyPair,
    view::{Problem, View},
};

/// Never redirected to HTTPS, because it must work before the certificate exists.
const ACME_PATH: &str = "/.well-known/acme-challenge/";

pub fn compile(view: &View<'_>, ingress: &Object<Ingress>) -> Plan {
    let mut plan = Plan::new("Ingress", ingress);
    if plan.ok_or_warn(is_served(view, ingress)) == Some(true) {
        let annotations = Annotations::parse(&ingress.metadata.annotations);
        let result = Compiler {
            view,
            plan: &mut plan,
            annotations,
            tls_hosts: Vec::new(),
            hosts_with_certificate: Vec::new(),
        }
        .run(&ingress.spec);
        if plan.ok_or_warn(result).is_some() {
            acquire_ports(view, &mut plan, !ingress.spec.tls.is_empty());
        }
    }
    let entry = |address: String| {
        if address.parse::<IpAddr>().is_ok() {
            json!({"ip": address})
        } else {
            json!({"hostname": address})
        }
    };
    let addresses: Vec<Value> = view.addresses(HTTP_PORT).into_iter().map(entry).collect();
    let mut current = ingress.status["loadBalancer"]["ingress"].as_array().into_iter().flatten();
    if !plan.is_empty() {
        plan.status = json!({"loadBalancer": {"ingress": addresses}});
    } else if view.is_published
        && (addresses.is_empty() || current.all(|entry| addresses.contains(entry)))
    {
        // Addresses that another controller has already written stay.
        plan.status = json!({"loadBalancer": {"ingress": null}});
    }
    plan
}

fn acquire_ports(view: &View<'_>, plan: &mut Plan, has_tls: bool) {
    if plan.shard.routes.is_empty() && !plan.denied_claims.is_empty() {
        plan.shard.listeners.clear();
    }
    let ports: Vec<_> =
        plan.shard.listeners.iter().map(|listener| Claim::Port(listener.port)).collect();
    let acquired = plan.acquire(view, &ports, None);
    plan.ok_or_warn(acquired);
    // The port must be free for the routes when their certificate is issued.
    if has_tls && !ports.is_empty() {
        let acquired = plan.acquire(view, &[Claim::Port(HTTPS_PORT)], None);
        plan.ok_or_warn(acquired);
    }
}

/// Fails if no controller at all is responsible for the Ingress.
fn is_served(view: &View<'_>, ingress: &Object<Ingress>) -> Result<bool, Problem> {
    if !view.is_enabled {
        return Ok(false);
    }
    view.track("IngressClass", "", "");
    let name = ingress
        .metadata
        .annotations
        .get("kubernetes.io/ingress.class")
        .or(ingress.spec.ingress_class_name.as_ref());
    let is_only_controller =
        view.caches.classes.list().iter().all(|class| class.spec.controller == CONTROLLER);
    let serves_classless = || {
        let system = view.get(&view.caches.namespaces, "Namespace", "", records::NAMESPACE);
        system.is_some_and(|system| system.metadata.annotation(CLASSLESS_ANNOTATION) == "true")
    };
    let cause = match (name, name.and_then(|name| view.caches.classes.get("", name))) {
        (_, Some(class)) if class.spec.controller == CONTROLLER && !view.serves(&class.spec) => {
            "its class has parameters"
        }
        (_, Some(class)) => return Ok(view.serves(&class.spec)),
        (Some(name), None) if name == CLASS => return Ok(true),
        (None, _) if is_only_controller && serves_classless() => return Ok(true),
        _ if !is_only_controller && !view.is_published => return Ok(false),
        (Some(_), None) => "its class does not exist",
        (None, _) => "it has no class",
    };
    Err(Problem::new(
        "NotServed",
        format!(
            "the built-in ingress does not serve it, because {cause}; set spec.ingressClassName \
             to {CLASS}"
        ),
    ))
}

struct Compiler<'a> {
    view: &'a View<'a>,
    plan: &'a mut Plan,
    annotations: Annotations,
    /// The hosts of `spec.tls`.
    tls_hosts: Vec<Host>,
    /// Those of them whose Secret is valid.
    hosts_with_certificate: Vec<Host>,
}

impl Compiler<'_> {
    fn run(mut self, spec: &Ingress) -> Result<(), Problem> {
        let host = |name: &String| patterns::parse_host(name, Host::OneLabel);
        // As an ordinary Ingress, it could receive all of the host's requests.
        if self.annotations.is_canary {
            let rule_claims =
                spec.rules.iter().map(|rule| Claim::for_route(HTTP_PORT, &host(&rule.host)));
            let tls_claims = spec
                .tls
                .iter()
                .flat_map(|tls| &tls.hosts)
                .map(|name| Claim::for_certificate(HTTPS_PORT, &host(name)));
            rule_claims
                .chain(tls_claims)
                .for_each(|claim| self.plan.keep_if_owned(self.view, &claim, None));
            return Err(Problem::new(
                "UnsupportedAnnotation",
                "a canary Ingress is not served; use the weights of an HTTPRoute".to_owned(),
            ));
        }
        self.plan.warnings.extend(self.annotations.warnings.drain(..));
        self.plan.shard.listeners.push(Listener { port: HTTP_PORT, tls: false });
        let mut hosts: BTreeSet<_> = spec.rules.iter().map(|rule| host(&rule.host)).collect();
        if hosts.is_empty() {
            hosts.insert(Host::Any);
        }
        for tls in &spec.tls {
            // Naming the rules' hosts lets each namespace present its own copy of a wildcard
            // certificate.
            let mut names: BTreeSet<_> = tls.hosts.iter().map(host).collect();
            let is_covered = |rule_host: &&Host| {
                names.is_empty()
                    || patterns::covering(rule_host).iter().any(|name| names.contains(name))
            };
            let covered: Vec<_> = hosts.iter().filter(is_covered).cloned().collect();
            names.extend(covered);
            self.add_certificate(&tls.secret_name, names.into_iter().collect())?;
        }
        if !self.hosts_with_certificate.is_empty() {
            self.plan.shard.listeners.push(Listener { port: HTTPS_PORT, tls: true });
        }
        // A wildcard's rules are repeated for the TLS hosts that it covers, where the hosts' own
        // rules must come first.
        let mut rules: Vec<_> = spec.rules.iter().collect();
        rules.sort_by_key(|rule| host(&rule.host));
        for rule in rules {
            for path in &rule.http.paths {
                let parsed = self
                    .annotations
                    .path(path)
                    .map_err(|error| Problem::new("InvalidPath", error.to_string()));
                let (pattern, action) = match self.plan.ok_or_warn(parsed) {
                    Some((pattern, rewrite)) => (pattern, self.action(&path.backend, rewrite)),
                    // Dropping the path would hand its requests to a rule that may lack its
                    // restrictions.
                    None => (patterns::literal_prefix(&path.path), Action::Respond(503)),
                };
                self.add_rule(
                    &host(&rule.host),
                    pattern,
                    action,
                    !path.path.starts_with(ACME_PATH),
                )?;
            }
        }
        let Some(backend) = &spec.default_backend else { return Ok(()) };
        // The default backend of a host would hide the rules without a host.
        if !hosts.insert(Host::Any) {
            hosts = [Host::Any].into();
        }
        let action = self.action(backend, None);
        hosts.iter().try_for_each(|host| self.add_rule(host, Path::Fallback, action.clone(), true))
    }

    /// Returns whether the Ingress may use the claim, and warns if not.
    fn acquire(&mut self, claim: Claim) -> bool {
        let acquired = self.plan.acquire(self.view, &[claim], None);
        self.plan.ok_or_warn(acquired).is_some()
    }

    fn add_certificate(&mut self, secret: &str, mut hosts: Vec<Host>) -> Result<(), Problem> {
        self.plan.reserve(&hosts)?;
        self.tls_hosts.extend_from_slice(&hosts);
        let names_rule_host = hosts.iter().any(|host| matches!(host, Host::Exact(_)));
        hosts.retain(|host| match Claim::for_certificate(HTTPS_PORT, host) {
            // A copy of another namespace's wildcard certificate serves the Ingress's own hosts,
            // which is no conflict.
            claim @ Claim::WildcardCertificate(_) if names_rule_host => {
                self.plan.acquire(self.view, &[claim], None).is_ok()
            }
            claim => self.acquire(claim),
        });
        if hosts.is_empty() {
            return Ok(());
        }
        let pair = match secret {
            "" => Err(Problem::new(
                "InvalidCertificateRef",
                "an entry of spec.tls has no secretName".to_owned(),
            )),
            name => self.view.key_pair(&self.plan.metadata.namespace, name),
        };
        let Some(KeyPair { chain, key }) = self.plan.ok_or_warn(pair) else { return Ok(()) };
        self.hosts_with_certificate.extend_from_slice(&hosts);
        self.plan.add_certificate(self.view, Certificate { port: HTTPS_PORT, hosts, chain, key })
    }

    fn action(&mut self, backend: &IngressBackend, path: Option<Rewrite>) -> Action {
        if let Some(code) = self.annotations.reject_status {
            return Action::Respond(code);
        }
        let backend = match &backend.service {
            Some(service) => {
                self.view.backend(&self.plan.metadata.namespace, &service.name, &service.port)
            }
            None => Err(Problem::new("InvalidKind", "a backend must be a Service".to_owned())),
        };
        let Some(mut backend) = self.plan.ok_or_warn(backend) else { return Action::Respond(503) };
        backend.protocol = self.annotations.protocol.unwrap_or(backend.protocol);
        Action::Forward(Forward {
            backends: vec![backend],
            path,
            ..self.annotations.forward.clone()
        })
    }

    /// Adds a rule for HTTP, and for HTTPS where the certificate belongs to the Ingress's
    /// namespace.
    fn add_rule(
        &mut self,
        host: &Host,
        path: Path,
        action: Action,
        may_redirect: bool,
    ) -> Result<(), Problem> {
        let route = Route {
            path,
            action,
            allowed_sources: self.annotations.allowed_sources.clone(),
            ..Route::default()
        };
        let narrower = self.tls_hosts.iter().filter(|tls_hosts| covers(host, tls_hosts));
        let names: BTreeSet<_> = narrower.chain([host]).cloned().collect();
        for name in &names {
            if !self.acquire(Claim::for_route(HTTP_PORT, name)) {
                continue;
            }
            let mut has_tls = self.tls_hosts.contains(name);
            match self.view.certificate_owner(
                HTTPS_PORT,
                name,
                &self.plan.shard.source,
                &self.hosts_with_certificate,
            ) {
                Some(owner) if owner.namespace == self.plan.metadata.namespace => {
                    has_tls = true;
                    if self.acquire(Claim::for_route(HTTPS_PORT, name)) {
                        self.plan.add_route(
                            self.view,
                            Route { port: HTTPS_PORT, host: name.clone(), ..route.clone() },
                        )?;
                    }
                }
                Some(owner) if has_tls => {
                    self.plan.warnings.insert(Problem::new(
                        "Conflict",
                        foreign_certificate_message(name, &owner),
                    ));
                }
                _ => {}
            }
            if let Some(key) = self.annotations.https_required_by.as_ref().filter(|_| !has_tls) {
                let message = format!(
                    "{key} demands HTTPS, but {} has no certificate; add spec.tls",
                    patterns::display(name)
                );
                self.plan.warnings.insert(Problem::new("MissingCertificate", message));
            }
            let mut http_route = Route { port: HTTP_PORT, host: name.clone(), ..route.clone() };
            if may_redirect
                && (self.annotations.force_ssl_redirect
                    || (has_tls && self.annotations.ssl_redirect))
            {
                http_route.action = Action::Redirect(Redirect {
                    status: 308,
                    scheme: Some("https".to_owned()),
                    ..Redirect::default()
                });
            }
            self.plan.add_route(self.view, http_route)?;
        }
        Ok(())
    }
}
