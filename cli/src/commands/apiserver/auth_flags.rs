//! kube-apiserver's authentication, authorization and admission flags.

use crate::flags::Kind::{Bool, Duration, Groups, List, Number, OneOf, Text};
use crate::flags::Support::{Honoured, Refused};
use crate::flags::{Flag, flag};

/// The authentication flags.
pub const AUTHENTICATION: &[Flag] = &[
    flag("client-ca-file", Text, "", Honoured, "Path to the CA bundle for client certificates, which identify a user and groups"),
    flag("anonymous-auth", Bool, "true", Honoured, "Accept requests without credentials as system:anonymous"),
    flag("service-account-issuer", List, "", Honoured, "Issuer of ServiceAccount tokens"),
    flag("service-account-signing-key-file", Text, "", Honoured, "Path to the private key that signs ServiceAccount tokens"),
    flag(
        "service-account-key-file",
        List,
        "",
        Honoured,
        "Paths to additional public or private keys that verify ServiceAccount tokens",
    ),
    flag("api-audiences", List, "", Honoured, "Audiences that tokens must be issued for; the issuer by default"),
    flag(
        "service-account-lookup",
        Bool,
        "true",
        Refused("a token is always invalid once its ServiceAccount is deleted"),
        "Check that a token's ServiceAccount exists",
    ),
    flag("service-account-jwks-uri", Text, "", Honoured, "URI of the issuer's JSON Web Key Set; below the issuer by default"),
    flag(
        "service-account-max-token-expiration",
        Duration,
        "0s",
        Honoured,
        "Maximum validity of a ServiceAccount token; 0 grants the requested validity",
    ),
    flag(
        "service-account-extend-token-expiration",
        Bool,
        "true",
        Honoured,
        "Extend the validity of pods' tokens to one year; they are still renewed hourly",
    ),
    flag("service-account-signing-endpoint", Text, "", Honoured, "Unix socket of an external signer for ServiceAccount tokens"),
    flag(
        "enable-bootstrap-token-auth",
        Bool,
        "false",
        Honoured,
        "Accept bootstrap tokens (Secrets in kube-system) from joining nodes",
    ),
    flag("token-auth-file", Text, "", Honoured, "Path to a static token file; each line has token, user name, UID and groups"),
    flag("authentication-config", Text, "", Honoured, "Path to an AuthenticationConfiguration: JWT issuers and anonymous access"),
    flag("oidc-issuer-url", Text, "", Honoured, "URL of the OpenID Connect issuer"),
    flag("oidc-client-id", Text, "", Honoured, "OpenID Connect client ID"),
    flag("oidc-ca-file", Text, "", Honoured, "Path to the CA bundle that verifies the OpenID Connect issuer"),
    flag("oidc-username-claim", Text, "sub", Honoured, "OpenID Connect claim to use as the user name"),
    flag("oidc-username-prefix", Text, "", Honoured, "Prefix added to OpenID Connect user names"),
    flag("oidc-groups-claim", Text, "", Honoured, "OpenID Connect claim to use as the user's groups"),
    flag("oidc-groups-prefix", Text, "", Honoured, "Prefix added to OpenID Connect group names"),
    flag("oidc-signing-algs", List, "RS256", Honoured, "Accepted signing algorithms of OpenID Connect tokens"),
    flag("oidc-required-claim", Groups, "", Honoured, "Claim that an OpenID Connect token must have, as KEY=VALUE"),
    flag(
        "authentication-token-webhook-config-file",
        Text,
        "",
        Honoured,
        "Path to the kubeconfig of the token authentication webhook",
    ),
    flag("authentication-token-webhook-cache-ttl", Duration, "2m0s", Honoured, "How long to cache the token webhook's responses"),
    flag(
        "authentication-token-webhook-version",
        OneOf(&["v1", "v1beta1"]),
        "v1beta1",
        Honoured,
        "API version of the TokenReview sent to the webhook",
    ),
    flag(
        "requestheader-client-ca-file",
        Text,
        "",
        Honoured,
        "Path to the CA bundle for front proxies, which identify users in request headers",
    ),
    flag("requestheader-allowed-names", List, "", Honoured, "Common names of trusted front proxies; any name by default"),
    flag("requestheader-username-headers", List, "", Honoured, "Request headers that carry the user name"),
    flag("requestheader-uid-headers", List, "", Honoured, "Request headers that carry the user's UID"),
    flag("requestheader-group-headers", List, "", Honoured, "Request headers that carry the user's groups"),
    flag(
        "requestheader-extra-headers-prefix",
        List,
        "",
        Honoured,
        "Prefixes of the request headers that carry a user's extra attributes",
    ),
];

const MODES: &str = "only Node, RBAC and Webhook are supported";

/// The authorization and admission flags.
pub const AUTHORIZATION: &[Flag] = &[
    flag("authorization-mode", List, "Node,RBAC", Honoured, "Comma-separated authorizers: Node, RBAC and Webhook, in any order"),
    flag("authorization-config", Text, "", Honoured, "Path to an AuthorizationConfiguration that lists the authorizers"),
    flag("authorization-policy-file", Text, "", Refused(MODES), "Path to an ABAC policy file"),
    flag("authorization-webhook-config-file", Text, "", Honoured, "Path to the kubeconfig of the authorization webhook"),
    flag(
        "authorization-webhook-version",
        OneOf(&["v1", "v1beta1"]),
        "v1beta1",
        Honoured,
        "API version of the SubjectAccessReview sent to the webhook",
    ),
    flag(
        "authorization-webhook-cache-authorized-ttl",
        Duration,
        "5m0s",
        Honoured,
        "How long to cache 'authorized' responses of the webhook",
    ),
    flag(
        "authorization-webhook-cache-unauthorized-ttl",
        Duration,
        "30s",
        Honoured,
        "How long to cache 'unauthorized' responses of the webhook",
    ),
    flag("enable-admission-plugins", List, "", Honoured, "Admission plugins to enable in addition to the defaults"),
    flag("disable-admission-plugins", List, "", Honoured, "Admission plugins to disable"),
    flag("admission-control", List, "", Refused("use --enable-admission-plugins"), "Complete list of admission plugins"),
    flag("admission-control-config-file", Text, "", Honoured, "Path to an AdmissionConfiguration with the plugins' settings"),
    flag(
        "default-not-ready-toleration-seconds",
        Number,
        "300",
        Honoured,
        "Default tolerationSeconds of pods for the not-ready taint",
    ),
    flag(
        "default-unreachable-toleration-seconds",
        Number,
        "300",
        Honoured,
        "Default tolerationSeconds of pods for the unreachable taint",
    ),
    flag(
        "allow-privileged",
        Bool,
        "true",
        Refused("Pod Security admission controls this per namespace"),
        "Allow privileged containers",
    ),
];
