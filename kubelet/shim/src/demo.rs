//! The program of the built-in demo image. It is the shim under the name `demo`, so that the binary
//! needs to embed nothing else.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs},
    path::Path,
    sync::Mutex,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{SigSet, Signal};

const USAGE: &str = "usage: demo [get http://HOST[:PORT][/PATH]]";
const PORT: u16 = 8080;
/// The directory at which a volume keeps the counter.
const DATA: &str = "/data";
/// The number of connections that are served at once.
const WORKERS: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The limit on the size of a request's head and of a response.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// Serializes the increments of the counter.
static COUNTER: Mutex<()> = Mutex::new(());

pub fn run(arguments: &[String]) -> Result<()> {
    match arguments {
        [] => serve(),
        [command, url] if command == "get" => get(url).with_context(|| format!("get {url}")),
        _ => bail!(USAGE),
    }
}

/// Serves until SIGTERM or SIGINT.
fn serve() -> Result<()> {
    ensure!(
        std::env::var_os("CRASH").is_none_or(|value| value.is_empty()),
        "crashing, because the variable CRASH is set"
    );
    // The kernel discards a signal for PID 1 unless it is handled or blocked.
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block()?;
    let addresses = [
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT)),
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)),
    ];
    let listener = TcpListener::bind(addresses.as_slice())
        .with_context(|| format!("listen on port {PORT}"))?;
    println!("listening on port {PORT}");
    for _ in 0..WORKERS {
        let listener = listener.try_clone()?;
        // A failed connection concerns only its client.
        thread::spawn(move || {
            listener.incoming().flatten().for_each(|stream| drop(respond(&stream)));
        });
    }
    signals.wait()?;
    Ok(())
}

fn respond(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut lines = BufReader::new(stream.take(MESSAGE_BYTES_MAX)).lines();
    let Some(request) = lines.next().transpose()? else { return Ok(()) };
    // Closing a socket with unread data would reset the connection.
    while lines.next().transpose()?.is_some_and(|header| !header.is_empty()) {}
    let pod = std::env::var("HOSTNAME").unwrap_or_default();
    let path = request.split(' ').nth(1).unwrap_or("/");
    let (status, body) = match path {
        "/count" => match increment(Path::new(DATA)) {
            Ok(count) => ("200 OK", format!("{count} from {pod}\n")),
            Err(error) => {
                ("500 Internal Server Error", format!("cannot count in {DATA}: {error:#}\n"))
            }
        },
        "/crash" => ("200 OK", format!("{pod} crashes\n")),
        _ => ("200 OK", format!("Hello from {pod}\n")),
    };
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status}\r\n\
         Content-Type: text/plain\r\n\
         Content-Length: {length}\r\n\
         Connection: close\r\n\
         \r\n\
         {body}"
    );
    let written = stream.write_all(response.as_bytes());
    if path == "/crash" {
        eprintln!("crashing, because /crash was requested");
        std::process::exit(1);
    }
    written
}

/// Increments the counter in `directory`, and returns its value once that is on disk.
fn increment(directory: &Path) -> Result<u64> {
    let _guard = COUNTER.lock();
    fs::create_dir_all(directory)?;
    let path = directory.join("count");
    let count = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => 1,
        text => text?.trim().parse::<u64>()? + 1,
    };
    let temporary = directory.join("count.tmp");
    let mut file = File::create(&temporary)?;
    writeln!(file, "{count}")?;
    file.sync_all()?;
    fs::rename(&temporary, &path)?;
    File::open(directory)?.sync_all()?;
    Ok(count)
}

/// Prints the body of a successful response.
fn get(url: &str) -> Result<()> {
    let rest = url.strip_prefix("http://").context(USAGE)?;
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let address = if host.contains(':') { host.to_owned() } else { format!("{host}:80") };
    let address = address.to_socket_addrs()?.next().context("the host has no address")?;
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET /{path} HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("the response is not HTTP")?;
    let status = head.lines().next().unwrap_or_default();
    ensure!(status.split(' ').nth(1) == Some("200"), "{status}: {}", body.trim());
    Ok(io::stdout().write_all(body.as_bytes())?)
}
