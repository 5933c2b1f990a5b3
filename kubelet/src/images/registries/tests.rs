//! Tests of `registries.yaml` parsing and endpoint resolution.

use std::fs;

use super::*;

fn parse(text: &str) -> Registries {
    Registries::parse(text, Path::new("/nonexistent")).unwrap()
}

fn endpoints(registries: &Registries, image: &str) -> Vec<Endpoint> {
    registries.endpoints(&crate::images::name::parse(image).unwrap())
}

fn urls(registries: &Registries, image: &str) -> Vec<String> {
    let url = |endpoint: Endpoint| {
        let query =
            endpoint.namespace.map(|namespace| format!("?ns={namespace}")).unwrap_or_default();
        format!("{}/{}{query}", endpoint.root, endpoint.repository)
    };
    endpoints(registries, image).into_iter().map(url).collect()
}

#[test]
fn mirrors_come_first_and_the_registry_last() {
    let registries = parse(
        "mirrors: {docker.io: {endpoint: [a.test, b.test, a.test]}, quay.io: , '*': {endpoint: \
         any.test}}",
    );
    let hub = [
        "a.test/v2/library/x?ns=docker.io",
        "b.test/v2/library/x?ns=docker.io",
        "registry-1.docker.io/v2/library/x",
    ];
    assert_eq!(urls(&registries, "x"), hub.map(|url| format!("https://{url}")));
    assert_eq!(urls(&registries, "quay.io/x"), ["https://quay.io/v2/x"]);
    assert_eq!(
        urls(&registries, "ghcr.io/x"),
        ["https://any.test/v2/x?ns=ghcr.io", "https://ghcr.io/v2/x"]
    );
    for host in ["localhost", "localhost:5001", "127.0.0.1:5001", "[::1]:5001"] {
        assert_eq!(
            urls(&Registries::default(), &format!("{host}/x")),
            [format!("http://{host}/v2/x")]
        );
    }
}

#[test]
fn endpoint_scheme_and_path_default_as_in_k3s() {
    for (written, expected) in [
        ("m.test:5000", &["https://m.test:5000/v2"][..]),
        ("HTTP://M.test/", &["http://m.test/v2"]),
        ("https://m.test/v2/", &["https://m.test/v2"]),
        ("https://m.test/v2/project", &["https://m.test/v2/project"]),
        ("https://m.test/api/docker/hub/v2", &["https://m.test/api/docker/hub/v2"]),
        ("https://m.test/hub", &["https://m.test/hub", "https://m.test/v2"]),
        ("localhost:5000", &["http://localhost:5000/v2"]),
        ("[::1]:80", &["http://[::1]/v2"]),
        ("localhost:443", &["https://localhost/v2"]),
        ("127.0.0.1", &["https://127.0.0.1/v2"]),
        ("https://docker.io", &["https://registry-1.docker.io/v2"]),
        ("https://u:p@m.test", &["https://m.test/v2"]),
    ] {
        let found = endpoints(
            &parse(&format!("mirrors: {{r.test: {{endpoint: ['{written}']}}}}")),
            "r.test/x",
        );
        assert_eq!(
            found.iter().map(|endpoint| endpoint.root.as_str()).collect::<Vec<_>>(),
            [expected, &["https://r.test/v2"]].concat()
        );
    }
}

#[test]
fn the_first_matching_rewrite_applies_except_at_the_default_endpoint() {
    let rewrite = "rewrite: {'^team\\/(.*)': 'z/${1}_copy', '(.*)': 'all/$1'}";
    let registries = parse(&format!(
        "mirrors: {{r.test: {{endpoint: ['https://r.test/v2', 'r.test:443'], {rewrite}}}}}"
    ));
    assert_eq!(
        urls(&registries, "r.test/team/a:team"),
        ["https://r.test/v2/team/a", "https://r.test/v2/z/a_copy?ns=r.test"]
    );
    assert_eq!(urls(&registries, "r.test/b")[1], "https://r.test/v2/all/b?ns=r.test");
    assert_eq!(registries.warnings(), [""; 0]);
}

#[test]
fn configs_apply_to_the_host_of_the_endpoint() {
    let registries = parse(
        "mirrors:
           docker.io: {endpoint: ['m.test:5000', 'm.test', 'https://n.test:443', 'https://url:p%40@n.test/v2/p']}
         \nconfigs:
           https://index.docker.io/v2: {auth: {username: hub, password: 1.10}}
           m.test:5000: {auth: {auth: cG9ydDow}}
           n.test:
           '*': {auth: {username: any, password: 0x1F}, tls: {insecure_skip_verify: yes}}
         \nauths:
           https://old.test: {username: old, password: true}",
    );
    let settings = |endpoint: Endpoint| {
        let auth = endpoint.auth.unwrap_or_default();
        format!(
            "{}:{} {}",
            auth.username,
            auth.password,
            endpoint.tls.is_some_and(|tls| tls.skip_verify)
        )
    };
    let all: Vec<_> = ["x", "old.test/x"]
        .into_iter()
        .flat_map(|image| endpoints(&registries, image))
        .map(settings)
        .collect();
    assert_eq!(
        all,
        [
            "port:0 false",
            "any:0x1F true",
            ": false",
            "url:p@ false",
            "hub:1.10 false",
            "old:true false"
        ]
    );
    assert!(
        !format!("{registries:?}").contains("0x1F") && !format!("{registries:?}").contains("p%40")
    );
}

#[test]
fn encodings_and_yaml_styles_parse_to_the_same_configuration() {
    let clean = "mirrors:\n  a.test:\n    endpoint:\n      - https://m.test\n\
                 configs:\n  m.test:\n    auth:\n      username: u\n";
    let directory = tempfile::tempdir().unwrap();
    let read = |bytes: &[u8]| {
        fs::write(directory.path().join("r.yaml"), bytes).unwrap();
        Registries::read(&directory.path().join("r.yaml")).unwrap()
    };
    for text in [
        format!("\u{feff}{}", clean.replace('\n', "\r\n")),
        format!("# comment\n---\n{clean}---\n# end\n"),
        clean.replace("configs:", "---\nconfigs:"),
        format!(
            "{clean}      password:\n    tls:\n      ca_file: # path\n      cert_file: ''\n      \
             key_file: ~\n\
             mirrors:\n"
        ),
        clean.replace("username: u", "<<: [{username: u}, {username: other}]"),
        r#"{"mirrors": {"https://A.test/": {"endpoint": ["https://m.test"], "rewrite": null}},
            "configs": {"m.test": {"auth": {"username": "u"}, "tls": null}}, "auths": null}"#
            .to_owned(),
    ] {
        assert_eq!(read(text.as_bytes()), parse(clean), "{text}");
    }
    let utf16: Vec<u8> =
        format!("\u{feff}{clean}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(read(&utf16), parse(clean));
    for empty in ["", "# comment\n", "---\n", "null", "mirrors:\nconfigs: {}\n"] {
        assert_eq!(parse(empty), Registries::default(), "{empty}");
    }
    let aliased = parse("configs: {a.test: &a {auth: {username: u, password: 007}}, b.test: *a}");
    assert_eq!(endpoints(&aliased, "b.test/x")[0].auth, Some(RegistryAuth::login("u", "007")));
}

/// A directory with the certificate `cert`, its `key`, and an `other` key.
fn tls_files() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let [local, other] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["m.test".to_owned()]).unwrap());
    let files = [
        ("cert", local.cert.pem()),
        ("key", local.signing_key.serialize_pem()),
        ("other", other.signing_key.serialize_pem()),
    ];
    files.iter().for_each(|(name, pem)| fs::write(directory.path().join(name), pem).unwrap());
    directory
}

#[test]
fn errors_name_the_file_and_the_key() {
    let directory = tls_files();
    let path = directory.path().join("r.yaml");
    for (text, expected) in [
        ("mirorrs: {}", "mirorrs: unknown key, expected one of: mirrors"),
        ("- a", "top level: expected a mapping"),
        ("mirrors:\n  *:\n", "invalid YAML"),
        ("mirrors: {a.test: {endpoints: []}}", "mirrors.\"a.test\".endpoints: unknown key"),
        ("mirrors: {a: {endpoint: [m], endpoint: [n]}}", "mirrors.a.endpoint: duplicate key"),
        (
            "mirrors: {a: {endpoint: [m, 'ftp://u:secret@m']}}",
            "mirrors.a.endpoint[1]: the URL is not a valid address",
        ),
        ("mirrors: {a: {endpoint: ['http:/m']}}", "mirrors.a.endpoint[0]: \"http:/m\" is not"),
        ("mirrors: {a: {endpoint: ['m:99999']}}", "invalid port"),
        (
            "mirrors: {a: {rewrite: {'(': x}}}",
            "mirrors.a.rewrite.\"(\": invalid regular expression: unclosed group",
        ),
        ("configs: {'*.test': {}}", "configs.\"*.test\": "),
        ("configs: {a: {auth: secret}}", "configs.a.auth: expected a mapping"),
        ("configs: {a: {auth: {auth: secret}}}", "configs.a.auth.auth: expected the base64"),
        ("configs: {a: {auth: {password: !secret x}}}", "configs.a.auth.password: "),
        (
            "configs: {a: {tls: {insecure_skip_verify: maybe}}}",
            "insecure_skip_verify: expected true or false",
        ),
        (
            "configs: {a: {tls: {ca_file: absent}}}",
            "configs.a.tls.ca_file: cannot read @/absent: No such file",
        ),
        ("configs: {a: {tls: {ca_file: key}}}", "@/key contains no PEM certificate"),
        ("configs: {a: {tls: {cert_file: cert}}}", "configs.a.tls.key_file: is required"),
        (
            "configs: {a: {tls: {cert_file: cert, key_file: cert}}}",
            "@/cert contains no unencrypted PEM private key",
        ),
        (
            "configs: {a: {tls: {cert_file: cert, key_file: other}}}",
            "@/other is not the key of @/cert",
        ),
    ] {
        fs::write(&path, text).unwrap();
        let error = Registries::read(&path)
            .unwrap_err()
            .to_string()
            .replace(directory.path().to_str().unwrap(), "@");
        assert!(
            error.starts_with("@/r.yaml: ")
                && error.contains(expected)
                && !error.contains("secret"),
            "{text}: {error}"
        );
    }
}

#[test]
fn settings_without_effect_produce_warnings() {
    for (text, expected) in [
        (
            "mirrors: {docker.io: {endpoint: ['https://index.docker.io/v2'], rewrite: {a: b}}}",
            "rewrite: has no effect",
        ),
        ("mirrors: {a: {endpoint: [m], rewrite: {'(a)': $1_copy}}}", "$1_copy is not a group"),
        ("mirrors: {ghcr.io/team: {endpoint: [m]}}", "matches no image"),
        ("mirrors: {a: {endpoint: [m]}, a: {endpoint: [n]}}", "replaces an earlier entry"),
        ("configs: {a/team: {auth: {username: u}}}", "applies to all of a"),
        ("configs: {a: {auth: {username: u, password: q, auth: dTpw}}}", "auth.auth: is not used"),
    ] {
        let registries = parse(text);
        assert!(
            matches!(registries.warnings(), [warning] if warning.contains(expected)),
            "{:?}",
            registries.warnings()
        );
    }
}

#[test]
fn merge_prefers_entries_of_the_added_configuration() {
    let mut merged = parse(
        "mirrors: {a: {endpoint: m}, b: {endpoint: m}}\n\
         configs: {m: {auth: {token: old}, tls: {insecure_skip_verify: true}}}",
    );
    merged.merge(parse("mirrors: {b: {endpoint: n}}\nconfigs: {m: {auth: {token: new}}}"));
    let expected = "mirrors: {a: {endpoint: m}, b: {endpoint: n}}\n\
                    configs: {m: {auth: {token: new}, tls: {insecure_skip_verify: true}}}";
    assert_eq!(merged, parse(expected));
}

#[test]
fn a_bundle_needs_none_of_the_original_files() {
    let source = tls_files();
    let target = tempfile::tempdir().unwrap();
    let text = r#"
        mirrors: {r.test: {endpoint: ["u:p@m.test/v2/p", n.test], rewrite: {"^z": "", "^.": "1.0"}}, quay.io: , "*": {endpoint: m.test}}
        configs:
          m.test: {tls: {ca_file: cert, cert_file: cert, key_file: key}}
          n.test: {auth: {username: "null", password: "a\n\"b\": #", identity_token: i, token: t}}
          quay.io:
          "*": {tls: {insecure_skip_verify: true}}"#;
    let original = Registries::parse(text, source.path()).unwrap();
    drop(source);
    let (text, files) = original.bundle(target.path());
    assert_eq!(files.len(), 3);
    for (path, contents) in files {
        assert_eq!(path.parent(), Some(target.path()));
        fs::write(path, contents).unwrap();
    }
    let copy = parse(&text);
    for image in ["r.test/zx", "r.test/x", "quay.io/x", "x"] {
        let settings = |registries| {
            endpoints(registries, image)
                .into_iter()
                .map(|each| (each.auth, each.tls))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (urls(&copy, image), settings(&copy)),
            (urls(&original, image), settings(&original))
        );
    }
}
