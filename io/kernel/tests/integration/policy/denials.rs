//! Tests that denied packets are counted and reported through the kernel's packet log.

use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_dataplane::policy::Direction::{self, Egress, Ingress};
use tartan_dataplane::{Denial, Row};
use tartan_kernel::{DenialLog, Kernel, netns};

use super::fixtures::{
    CLIENT, Flow, OTHER, SERVER, Topology, binding, create_all, identity, ip, is_denied, local_pod, member,
    peer_set, policy_table,
};
use crate::common::{apply_ok, change, remove};

/// How long to wait for a logged packet. The target is 100 ms; the rest is a margin for busy machines.
const LOG_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a rate-limited flood must last to overflow the log's receive buffer.
const OVERFLOW_DURATION: Duration = Duration::from_secs(9);

/// Reads the log until a denial matches the predicate. Returns `None` after [`LOG_TIMEOUT`].
fn wait_for_denial(log: &mut DenialLog, predicate: impl Fn(&Denial) -> bool) -> Option<Denial> {
    let end = Instant::now() + LOG_TIMEOUT;
    loop {
        let mut found = None;
        log.drain(|denial| found = found.or(Some(denial).filter(&predicate)));
        let left = end.saturating_duration_since(Instant::now());
        if found.is_some() || left.is_zero() {
            return found;
        }
        let mut fds = [PollFd::new(log.as_fd(), PollFlags::POLLIN)];
        poll(&mut fds, PollTimeout::try_from(left).unwrap()).unwrap();
    }
}

fn counted(kernel: &mut Kernel, of: Option<Direction>) -> u64 {
    let all = kernel.denied_by_policies().unwrap();
    all.into_iter().find(|(direction, _)| *direction == of).map_or(0, |(_, packets)| packets)
}

/// Returns rows that deny all ingress to the server.
fn deny_all_ingress() -> Vec<Row> {
    let mut rows = vec![policy_table(0), peer_set(1, Ingress, &[]), identity(3, Ingress, &[], 1)];
    rows.extend(SERVER.map(|server| binding(Ingress, server, 3)));
    rows.extend(SERVER.map(local_pod));
    rows
}

#[test]
fn denied_packets_are_logged_promptly() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    assert_eq!(kernel.denied_by_policies().unwrap(), [(Some(Ingress), 0), (Some(Egress), 0), (None, 0)]);
    let mut log = DenialLog::open_in(net.router.fd()).unwrap();
    assert!(DenialLog::open_in(net.router.fd()).is_err(), "the log allows only one reader");
    apply_ok(&mut kernel, &create_all(&deny_all_ingress()));
    for (family, header) in [(0, 20), (1, 40)] {
        let (client, server) = (ip(CLIENT[family]), ip(SERVER[family]));
        let denial = Denial {
            direction: Ingress,
            is_logged: false,
            source: client,
            destination: server,
            protocol: 17,
            source_port: None,
            destination_port: Some(8080),
            icmp_type: None,
            length: header + 8 + 4,
        };
        let is_of = |protocol| move |logged: &Denial| logged.protocol == protocol && logged.source == client;
        assert!(is_denied(&net, CLIENT[family], SERVER[family], 8080));
        let udp = wait_for_denial(&mut log, is_of(17)).expect("UDP");
        assert!(udp.source_port.is_some());
        assert_eq!(Denial { source_port: None, ..udp }, denial);

        let to = SocketAddr::new(server, 443);
        let connect = || TcpStream::connect_timeout(&to, Duration::from_millis(50)).is_err();
        assert!(netns::run_in(net.client.fd(), connect).unwrap());
        let tcp = wait_for_denial(&mut log, |logged| logged.protocol == 6).expect("TCP");
        assert_eq!((tcp.destination, tcp.destination_port, tcp.icmp_type), (server, Some(443), None));

        let ping = ["netns", "exec", &net.client.name, "ping", "-c", "1", "-W", "1", SERVER[family]];
        assert!(!Command::new("ip").args(ping).output().unwrap().status.success());
        let (protocol, kind) = [(1, 8), (58, 128)][family];
        let icmp = wait_for_denial(&mut log, |logged| logged.protocol == protocol).expect("ICMP");
        assert_eq!((icmp.source_port, icmp.destination_port, icmp.icmp_type), (None, None, Some(kind)));
    }
    // At least one packet was denied for each protocol and IP family.
    assert!(counted(&mut kernel, Some(Ingress)) >= 6);
    assert_eq!((counted(&mut kernel, Some(Egress)), counted(&mut kernel, None)), (0, 0));
    assert_eq!(log.lost(), 0);
}

/// The log shows a packet's own source and destination, even if the packet is a reply.
#[test]
fn denied_reply_is_logged_with_its_own_addresses() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let mut log = DenialLog::open_in(net.router.fd()).unwrap();
    let (client, server) = (CLIENT[0], SERVER[0]);
    let to_server = super::fixtures::socket(&net.server, server, 9000);
    let rows = [
        policy_table(0),
        peer_set(1, Egress, &[]),
        member(1, server),
        identity(3, Egress, &[], 1),
        local_pod(client),
    ];
    apply_ok(&mut kernel, &create_all(&rows));
    apply_ok(&mut kernel, &create_all(&[binding(Egress, client, 3)]));
    let mut flow = Flow::new(&net, client, server, 9000);
    assert!(flow.is_cut(), "the server receives but does not reply");
    let mut buffer = [0; 64];
    let (_, from) = to_server.recv_from(&mut buffer).unwrap();
    assert!(wait_for_denial(&mut log, |_| true).is_none(), "nothing is denied yet");
    apply_ok(&mut kernel, &[change(&policy_table(0), &policy_table(1)), remove(member(1, server))]);
    to_server.send_to(b"late", from).unwrap();
    let late = wait_for_denial(&mut log, |logged| logged.source == ip(server)).expect("the reply is logged");
    assert_eq!((late.direction, late.destination), (Egress, from.ip()));
    assert_eq!((late.source_port, late.destination_port), (Some(9000), Some(from.port())));
}

/// The counters include every packet of a flood, while the log is rate-limited. A slow reader loses only log entries.
#[test]
fn flood_is_fully_counted_and_partly_logged() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let mut log = DenialLog::open_in(net.router.fd()).unwrap();
    apply_ok(&mut kernel, &create_all(&deny_all_ingress()));
    let socket = super::fixtures::socket(&net.client, OTHER[0], 0);
    for port in 1..=5000u16 {
        socket.send_to(b"flood", (SERVER[0], port)).unwrap();
    }
    std::thread::sleep(LOG_TIMEOUT);
    let mut count = 0;
    log.drain(|_| count += 1);
    assert!((100..1000).contains(&count), "{count}");
    assert_eq!(log.lost(), 0);
    assert_eq!(counted(&mut kernel, Some(Ingress)), 5000);
    // Stop reading until the buffer overflows. Logging must resume afterwards.
    let start = Instant::now();
    while start.elapsed() < OVERFLOW_DURATION {
        socket.send_to(b"flood", (SERVER[0], 1)).unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    log.drain(|_| ());
    assert!(log.lost() > 0);
    std::thread::sleep(LOG_TIMEOUT);
    socket.send_to(b"again", (SERVER[0], 2)).unwrap();
    assert!(wait_for_denial(&mut log, |logged| logged.destination_port == Some(2)).is_some());
}
