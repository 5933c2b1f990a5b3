//! Sets the conntrack sysctls as kube-proxy does. A setting that cannot be written keeps the
//! kernel's value.
//!
//! <https://kubernetes.io/docs/reference/config-api/kube-proxy-config.v1alpha1/>

use std::{fs, thread::available_parallelism};

/// Sysctls with the prefix `/proc/sys/net/netfilter/nf_conntrack_`.
const SYSCTLS: [(&str, usize); 3] = [
    // Idle timeouts in seconds. A half-closed connection may keep reading for longer than the
    // kernel's default of one minute.
    ("tcp_timeout_established", 86_400),
    ("tcp_timeout_close_wait", 3_600),
    // Apply NAT to out-of-window packets too. A client that receives a packet from the endpoint's
    // address instead of the Service's resets the connection.
    ("tcp_be_liberal", 1),
];
const ENTRIES_PER_CPU: usize = 32_768;
const ENTRIES_MIN: usize = 131_072;
const ENTRIES_MAX: usize = 1_048_576;
const CONNTRACK_MAX_PATH: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
const HASHSIZE_PATH: &str = "/sys/module/nf_conntrack/parameters/hashsize";

fn write_setting(file: &str, value: usize) {
    if let Err(error) = fs::write(file, value.to_string()) {
        tracing::debug!(
            file,
            %error,
            "cannot change a conntrack setting; keeping the kernel's value",
        );
    }
}

/// Writes `value` only if the current value is smaller.
fn raise_setting(file: &str, value: usize) {
    let current = fs::read_to_string(file).ok().and_then(|text| text.trim().parse::<usize>().ok());
    if current.is_some_and(|current| current < value) {
        write_setting(file, value);
    }
}

fn table_size(cpus: usize) -> usize {
    (ENTRIES_PER_CPU * cpus).clamp(ENTRIES_MIN, ENTRIES_MAX)
}

/// Applies the settings. The sysctls exist only after rules that use conntrack are loaded.
pub fn apply() {
    for (name, value) in SYSCTLS {
        write_setting(&format!("/proc/sys/net/netfilter/nf_conntrack_{name}"), value);
    }
    let entries_max = table_size(available_parallelism().map_or(1, usize::from));
    raise_setting(CONNTRACK_MAX_PATH, entries_max);
    raise_setting(HASHSIZE_PATH, entries_max / 4);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;

    /// Sets up a Service and its endpoint in one network namespace.
    const SETUP_SCRIPT: &str = "
        ip link set lo up; ip address add 10.244.0.2/32 dev lo; ip address add 192.168.7.1/32 dev lo; ip route add 10.96.0.0/16 dev lo
        printf 'table ip t {\n chain o {\n type nat hook output priority -100\n ip daddr 10.96.0.7 dnat to 10.244.0.2\n }\n}\n' | nft -f -";
    /// Connects to the Service, injects an out-of-window packet from the endpoint, and then sends
    /// data on the connection.
    const OUT_OF_WINDOW_SCRIPT: &str = r#"
import socket, struct
def total(data):
    data += b"\0" * (len(data) % 2)
    found = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while found >> 16: found = (found & 0xffff) + (found >> 16)
    return ~found & 0xffff
listener = socket.socket(); listener.bind(("10.244.0.2", 8080)); listener.listen()
receiver = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP); receiver.settimeout(5)
client = socket.socket(); client.settimeout(5); client.connect(("10.96.0.7", 8080))
server, (address, port) = listener.accept(); server.settimeout(5)
while True:
    own, other, sent, seen, flags = struct.unpack("!HHIIH", receiver.recv(4096)[20:34])
    if (own, other) == (port, 8080) and flags & 0x3f == 0x10: break
ends = socket.inet_aton("10.244.0.2") + socket.inet_aton(address)
text = lambda check: struct.pack("!HHIIHHHH", 8080, port, (seen + 10**9) % 2**32, sent, 0x5018, 1024, check, 0) + b"x"
segment = text(total(ends + struct.pack("!HH", 6, 21) + text(0)))
out = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
out.sendto(struct.pack("!BBHHHBBH", 0x45, 0, 41, 1, 0, 64, 6, 0) + ends + segment, (address, 0))
try: client.sendall(b"ping"); print(server.recv(4).decode())
except OSError as error: print(error.strerror)"#;

    #[test]
    #[ignore = "needs root"]
    fn connection_survives_an_out_of_window_packet() {
        let run = |program: &str, arguments: &[&str]| {
            let output = Command::new(program).args(arguments).output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            String::from_utf8(output.stdout).unwrap().trim().to_owned()
        };
        // Use a separate thread, so that the network namespace is destroyed when it exits.
        let test_thread = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            run("bash", &["-ec", SETUP_SCRIPT]);
            apply();
            assert_eq!(run("python3", &["-c", OUT_OF_WINDOW_SCRIPT]), "ping");
        });
        test_thread.join().unwrap();
    }

    #[test]
    fn table_size_grows_with_the_cpus_within_bounds() {
        assert_eq!([1, 4, 16, 512].map(table_size), [131_072, 131_072, 524_288, 1_048_576]);
    }
}
