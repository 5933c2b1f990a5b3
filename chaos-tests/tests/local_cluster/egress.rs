//! Egress from pods and image pulls. Every server here runs in the test's own network namespace.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{Shutdown, TcpListener, TcpStream, UdpSocket},
    process::Command,
    sync::mpsc,
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_chaos_tests::{
    cluster::{ClusterHandle, ClusterSize, checked_stdout, eventually},
    host::{Host, WAIT_TIMEOUT, ip},
    node,
};
use nix::sys::signal::Signal;
use serde_json::json;

pub const TESTS: &[(&str, crate::Test)] = &[
    (
        "pods_reach_what_the_host_reaches_except_its_loopback",
        pods_reach_what_the_host_reaches_except_its_loopback,
    ),
    ("an_offline_cluster_only_pulls_images", an_offline_cluster_only_pulls_images),
];

/// Addresses of the host. The last one is also in the cluster's Service CIDR.
const ADDRESSES: [&str; 4] = ["192.0.2.1", "192.0.2.2", "2001:db8::1", "10.96.77.1"];
const HOST_ALIAS: &str = "10.89.0.254";
/// Echo server ports: `ALL_ADDRESSES_PORT` listens on all addresses, `ONE_ADDRESS_PORT` on
/// 192.0.2.2, and `LOOPBACK_PORT` on loopback. Nothing listens on `CLOSED_PORT`.
const ALL_ADDRESSES_PORT: u16 = 7001;
const ONE_ADDRESS_PORT: u16 = 7002;
const LOOPBACK_PORT: u16 = 7003;
const CLOSED_PORT: u16 = 7004;
/// A query for the IPv4 address of `wiki.corp.test`.
const QUERY: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x04wiki\x04corp\x04test\0\0\x01\0\x01";

fn pods_reach_what_the_host_reaches_except_its_loopback(host: &Host) -> Result<()> {
    for address in ADDRESSES {
        ip(&format!("address add {address} dev lo"))?;
    }
    let firewall = "table inet filter { chain forward { type filter hook forward priority 0; \
                    policy drop; }; }";
    checked_stdout(&Command::new("nft").arg(firewall).output()?)?;
    for server in [
        ("::", ALL_ADDRESSES_PORT),
        ("192.0.2.2", ONE_ADDRESS_PORT),
        ("127.0.0.1", LOOPBACK_PORT),
        ("::1", LOOPBACK_PORT),
    ] {
        serve_echo(server)?;
    }
    serve_dns("127.0.0.53", 1)?;
    serve_dns("192.0.2.2", 2)?;
    let resolv_conf = host.replace_file(
        "/etc/resolv.conf",
        "nameserver 127.0.0.54\nnameserver 127.0.0.53\nsearch corp.test\n",
    )?;
    host.replace_file("/etc/hosts", "127.0.0.1 localhost\n192.0.2.2 listed.test\n")?;
    let up = || host.kontiki(&["up", "--servers", "1", "--agents", "1", "--ip-family", "dual"]);
    up()?;
    host.import_tiny()?;

    let script = format!(
        r#"set -x
        for name in wiki listed.test host.kontiki.internal host.docker.internal 2001:db8::1; do
            test "$(echo hello | nc $name {ALL_ADDRESSES_PORT})" = hello
        done
        nslookup -type=a wiki.corp.test. 192.0.2.2 | tee /dev/stderr | grep 'Address: 192.0.2.2$'
        nc host.docker.internal {LOOPBACK_PORT} 2>&1 | grep 'Connection refused'
        http_proxy=http://10.89.0.1:3128 wget -O- http://127.0.0.1:{LOOPBACK_PORT}/ 2>&1 | grep -E 'Connection refused|403 Forbidden'"#
    );
    for is_host_network in [false, true] {
        host.run_pod(&script, &json!({ "hostNetwork": is_host_network }), &json!({}))?;
    }
    in_node(host, relays_tcp_and_udp)?;
    nothing_leaks(host)?;

    in_node(host, || resolves_to(1))?;
    fs::write(resolv_conf, "nameserver 192.0.2.2\n")?;
    in_node(host, || resolves_to(2))?;

    let supervisor = cluster_handle(host).supervisor()?;
    node::signal(supervisor, Signal::SIGKILL)?;
    // The killed supervisor may still hold its lock.
    eventually(WAIT_TIMEOUT, "the supervisor exits", || {
        Ok(File::open(format!("/proc/{supervisor}/exe")).err())
    })?;
    up()?;
    ensure!(cluster_handle(host).supervisor()? != supervisor, "`up` did not start a supervisor");
    in_node(host, relays_tcp_and_udp).context("after a restart of the supervisor")?;

    for address in ADDRESSES {
        ip(&format!("address delete {address} dev lo"))?;
    }
    in_node(host, || {
        echoes((HOST_ALIAS, ALL_ADDRESSES_PORT))?;
        is_refused((HOST_ALIAS, LOOPBACK_PORT))?;
        is_refused(("192.0.2.1", ALL_ADDRESSES_PORT))
    })
    .context("on a host with loopback only")?;
    nothing_leaks(host)
}

fn relays_tcp_and_udp() -> Result<()> {
    for address in ["192.0.2.1", "2001:db8::1", HOST_ALIAS] {
        echoes((address, ALL_ADDRESSES_PORT))?;
        is_refused((address, CLOSED_PORT))?;
        is_refused((address, LOOPBACK_PORT))?;
    }
    echoes((HOST_ALIAS, ONE_ADDRESS_PORT))
}

/// Checks that a node's datagrams do not reach the host if they target a loopback-only port or a
/// Service address.
fn nothing_leaks(host: &Host) -> Result<()> {
    let on_loopback = UdpSocket::bind("127.0.0.1:7005")?;
    let everywhere = UdpSocket::bind("0.0.0.0:7006")?;
    in_node(host, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.send_to(b"leak", (HOST_ALIAS, 7005))?;
        socket.send_to(b"leak", "10.96.77.1:7006")?;
        // The relay handles datagrams in order, so this echo proves that it has processed the two
        // above.
        echoes((HOST_ALIAS, ALL_ADDRESSES_PORT))
    })?;
    for socket in [on_loopback, everywhere] {
        socket.set_nonblocking(true)?;
        ensure!(socket.recv(&mut [0; 8]).is_err(), "a datagram reached {}", socket.local_addr()?);
    }
    Ok(())
}

fn an_offline_cluster_only_pulls_images(host: &Host) -> Result<()> {
    ip("address add 192.0.2.1 dev lo")?;
    serve_echo(("::", ALL_ADDRESSES_PORT))?;
    serve_dns("127.0.0.53", 1)?;
    host.replace_file("/etc/resolv.conf", "nameserver 127.0.0.53\n")?;
    let up = |proxy: &str| {
        checked_stdout(
            &host
                .command(&["up", "--servers", "1", "--agents", "1", "--offline"])
                .env("https_proxy", proxy)
                .output()?,
        )
    };
    let error = up("ftp://127.0.0.1").err().context("an invalid proxy was accepted")?.to_string();
    ensure!(error.contains("https_proxy is not a proxy URL"), "{error}");

    let parent = TcpListener::bind("127.0.0.1:0")?;
    up(&parent.local_addr()?.to_string())?;
    let (sender, requests) = mpsc::sync_channel(1);
    thread::spawn(move || {
        sender.send(
            parent
                .accept()
                .ok()
                .and_then(|(stream, _)| BufReader::new(stream).lines().next()?.ok()),
        )
    });
    host.kubectl()?.run(&["run", "pulled", "--image=shop.test/app:1"])?;
    let request =
        requests.recv_timeout(WAIT_TIMEOUT).context("no pull reached the host's proxy")?;
    ensure!(request.as_deref() == Some("CONNECT shop.test:443 HTTP/1.1"), "{request:?}");

    host.import_tiny()?;
    let script = format!(
        "echo hello | nc -w 1 192.0.2.1 {ALL_ADDRESSES_PORT} & echo hello | nc -w 1 {HOST_ALIAS} {ALL_ADDRESSES_PORT} &
        nslookup -type=a wiki.corp.test. || true; wait"
    );
    let log = host.run_pod(&script, &json!({}), &json!({}))?;
    ensure!(!log.contains("hello") && log.contains("can't find wiki.corp.test"), "{log}");
    Ok(())
}

pub(super) fn cluster_handle(host: &Host) -> ClusterHandle {
    ClusterHandle {
        name: host.name.clone(),
        root: host.state(),
        size: ClusterSize { servers: 1, agents: 1 },
    }
}

/// Runs a check in the agent's network namespace, as a `hostNetwork` pod would.
fn in_node(host: &Host, check: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    let cluster_handle = cluster_handle(host);
    let thread = thread::spawn(move || {
        node::enter_network(&cluster_handle, "agent-1").and_then(|()| check())
    });
    thread.join().map_err(|_| anyhow!("the check panicked"))?
}

/// Checks an echo server with a 1 MiB TCP stream followed by a half-close, and with a UDP datagram
/// large enough to be fragmented.
fn echoes(server: (&str, u16)) -> Result<()> {
    let data: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
    let mut stream =
        TcpStream::connect(server).with_context(|| format!("connect to {server:?}"))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(&data)?;
    stream.shutdown(Shutdown::Write)?;
    let mut echo = Vec::new();
    stream.read_to_end(&mut echo).with_context(|| format!("read from {server:?}"))?;
    ensure!(echo == data, "{server:?} returned other data, {} bytes", echo.len());
    ensure!(
        exchange_datagram(server, &data[..5000])? == data[..5000],
        "{server:?} did not echo the datagram unchanged"
    );
    Ok(())
}

/// Sends a datagram and returns the reply. The socket is connected, so only a reply from the
/// server's address is accepted.
fn exchange_datagram(server: (&str, u16), datagram: &[u8]) -> Result<Vec<u8>> {
    let socket = UdpSocket::bind(if server.0.contains(':') { "[::]:0" } else { "0.0.0.0:0" })?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
    socket.send(datagram)?;
    let mut reply = [0; 8192];
    let length = socket.recv(&mut reply).with_context(|| format!("receive from {server:?}"))?;
    Ok(reply[..length].to_vec())
}

fn is_refused(server: (&str, u16)) -> Result<()> {
    let result = TcpStream::connect(server);
    ensure!(
        result.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused),
        "{server:?}: {result:?}"
    );
    Ok(())
}

/// Checks that the node's nameserver returns 192.0.2.`last` over UDP and TCP.
fn resolves_to(last: u8) -> Result<()> {
    let nameserver = ("10.89.0.1", 53);
    let mut stream = TcpStream::connect(nameserver)?;
    write_dns(&mut stream, QUERY)?;
    for response in [exchange_datagram(nameserver, QUERY)?, read_dns(&mut stream)?] {
        ensure!(response.ends_with(&[192, 0, 2, last]), "{response:?}");
    }
    Ok(())
}

fn serve_echo(address: (&str, u16)) -> Result<()> {
    serve(address, <[u8]>::to_vec, |stream| {
        let mut data = Vec::new();
        stream.read_to_end(&mut data)?;
        Ok(stream.write_all(&data)?)
    })
}

/// Resolves `wiki.corp.test` to 192.0.2.`last`, and no other name.
fn serve_dns(address: &str, last: u8) -> Result<()> {
    let respond = move |query: &[u8]| {
        let name_end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap_or_default() + 1;
        let question = &query[12..name_end + 4];
        let is_known = QUERY[12..].starts_with(&query[12..name_end]);
        let has_answer = question == &QUERY[12..];
        let header =
            [0x81, if is_known { 0x80 } else { 0x83 }, 0, 1, 0, has_answer.into(), 0, 0, 0, 0];
        let answer = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 192, 0, 2, last];
        [&query[..2], &header, question, if has_answer { &answer } else { &[] }].concat()
    };
    serve((address, 53), respond, move |stream| {
        read_dns(stream).and_then(|query| write_dns(stream, &respond(&query)))
    })
}

fn serve(
    address: (&str, u16),
    on_datagram: impl Fn(&[u8]) -> Vec<u8> + Send + 'static,
    on_connection: impl Fn(&mut TcpStream) -> Result<()> + Send + 'static,
) -> Result<()> {
    let listener = TcpListener::bind(address)?;
    let socket = UdpSocket::bind(address)?;
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|mut stream| drop(on_connection(&mut stream)));
    });
    thread::spawn(move || {
        let mut datagram = [0; 8192];
        while let Ok((length, client)) = socket.recv_from(&mut datagram) {
            drop(socket.send_to(&on_datagram(&datagram[..length]), client));
        }
    });
    Ok(())
}

fn read_dns(stream: &mut TcpStream) -> Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message)?;
    Ok(message)
}

fn write_dns(stream: &mut TcpStream, message: &[u8]) -> Result<()> {
    Ok(stream.write_all(&[&u16::try_from(message.len())?.to_be_bytes(), message].concat())?)
}
