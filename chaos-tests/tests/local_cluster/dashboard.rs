//! `kontiki dashboard`: the server's access checks, and the UI in Chromium, driven by
//! `cli/dashboard/web/test/browser.ts`.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{checked_stdout, eventually},
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
    process::ChildGuard,
};

pub const TESTS: &[(&str, crate::Test)] =
    &[("a_browser_shows_and_changes_the_cluster", a_browser_shows_and_changes_the_cluster)];

struct Dashboard {
    url: String,
    _process: ChildGuard,
}

impl Dashboard {
    fn start(command: &mut Command) -> Result<Self> {
        let mut process = ChildGuard::start(command.stdout(Stdio::piped()))?;
        let mut url = String::new();
        BufReader::new(process.0.stdout.as_mut().context("no standard output")?)
            .read_line(&mut url)?;
        ensure!(url.starts_with("http://127.0.0.1:"), "the dashboard printed {url:?}");
        Ok(Self { url: url.trim().to_owned(), _process: process })
    }
}

/// Splits a URL into its authority and its path.
fn split(url: &str) -> Result<(&str, &str)> {
    let rest = url.trim().trim_start_matches("http://");
    Ok(rest.split_at(rest.find('/').context("no path")?))
}

/// Sends a raw HTTP request, and returns the response's status line and headers.
fn send(address: &str, request: &str, headers: &[&str]) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream
        .write_all(format!("{request} HTTP/1.1\r\n{}\r\n\r\n", headers.join("\r\n")).as_bytes())?;
    let lines =
        BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    Ok(lines.collect::<Vec<_>>().join("\n"))
}

fn check_refusals(url: &str, launch_url: &str) -> Result<()> {
    let (address, page) = split(url)?;
    let expect = |status: u16, request: &str, headers: &[&str]| {
        let head = send(address, request, headers)?;
        ensure!(
            head.starts_with(&format!("HTTP/1.1 {status}")),
            "{request} with {headers:?}: {head}"
        );
        ensure!(
            head.contains("content-security-policy: default-src 'none'; script-src 'self';"),
            "{request}: {head}"
        );
        Ok(head)
    };
    let host = &format!("Host: {address}");
    let origin = &format!("Origin: http://{address}");
    let get_page = &format!("GET {page}");
    let get_socket = &format!("GET /socket{}", &page[1..]);
    let upgrade = "Connection: Upgrade\r\n\
                   Upgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";

    let head = expect(200, get_page, &[host])?;
    let cookie = head
        .lines()
        .find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next())
        .context("no cookie")?;
    let cookie = &format!("Cookie: {cookie}");
    expect(200, "GET /app.js", &[host, cookie])?;
    expect(101, get_socket, &[host, origin, upgrade])?;

    for request in
        ["GET /", "GET /app.js", "GET /?token=", "GET /?launch=", &format!("{get_page}0")]
    {
        expect(401, request, &[host])?;
    }
    expect(401, "GET /", &[host, &format!("{cookie}0")])?;
    expect(401, "GET /socket", &[host, origin, upgrade, cookie])?;
    for foreign in
        [&host.replace("127.0.0.1", "example.invalid"), "Host: 127.0.0.1:1", "Accept: */*"]
    {
        expect(403, get_page, &[foreign])?;
    }
    expect(403, &format!("GET http://example.invalid{page}"), &[host])?;
    for foreign in ["Origin: http://example.invalid", "Origin: http://127.0.0.1:1", "Origin: null"]
    {
        expect(403, get_page, &[host, foreign])?;
        expect(403, get_socket, &[host, foreign, upgrade])?;
    }
    expect(403, get_socket, &[host, upgrade])?;
    expect(405, &format!("POST {page}"), &[host])?;
    expect(404, &format!("GET /api/v1/secrets{}", &page[1..]), &[host])?;

    // The browser's command line contains a single-use code instead of the token.
    let launch = &format!("GET {}", split(launch_url)?.1);
    ensure!(expect(303, launch, &[host])?.contains(url), "{launch} does not redirect to the page");
    expect(401, launch, &[host]).map(drop)
}

fn a_browser_shows_and_changes_the_cluster(host: &Host) -> Result<()> {
    host.kontiki(&["up", "--servers", "3", "--agents", "1"])?;
    host.import_tiny()?;

    let browser =
        host.write("browser", "#!/bin/sh\necho \"$1\" >opening && mv opening opened\n")?;
    fs::set_permissions(&browser, fs::Permissions::from_mode(0o755))?;
    let admin = Dashboard::start(
        host.command(&["dashboard"]).env("BROWSER", browser).env_remove("SUDO_UID"),
    )?;
    let opened = eventually(WAIT_TIMEOUT, "a browser opens", || {
        Ok(fs::read_to_string(host.directory().join("opened")).ok())
    })?;
    check_refusals(&admin.url, &opened)?;

    // Start a second dashboard as a user who may only read pods in one namespace. The first
    // dashboard already occupies the default port.
    let kubectl = host.kubectl()?;
    kubectl.run(&["create", "role", "pods", "--verb=get,list,watch", "--resource=pods"])?;
    kubectl.run(&[
        "create",
        "rolebinding",
        "pods",
        "--role=pods",
        "--serviceaccount=default:default",
    ])?;
    let token = eventually(WAIT_TIMEOUT, "the ServiceAccount exists", || {
        kubectl.run(&["create", "token", "default"]).map(Some)
    })?;
    kubectl.run(&["config", "set-credentials", "limited", "--token", token.trim()])?;
    kubectl.run(&[
        "config",
        "set-context",
        "limited",
        "--user=limited",
        &format!("--cluster=kontiki-{}", host.name),
    ])?;
    let limited =
        Dashboard::start(&mut host.command(&["dashboard", "--no-open", "--context=limited"]))?;

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tools/dashboard.sh");
    let mut test = Command::new(script);
    test.args(["test", &admin.url, &limited.url, TINY_IMAGE]).env("KUBECTL", &kubectl.program);
    checked_stdout(
        &test
            .env("KUBECONFIG", host.directory().join("kubeconfig"))
            .output()
            .context("run tools/dashboard.sh")?,
    )
    .map(drop)
}
