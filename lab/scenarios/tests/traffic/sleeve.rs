//! Benchmarks the sleeve (Tartan's userspace tunnel) against kernel VXLAN, and against a tunnel that handles one packet per
//! system call.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tartan_handshake::{DirectionKeys, PeerKeys};
use tartan_io_tunnel::{Config, Tunnel, TunnelPeer};
use tartan_model::{Family, NodeId, SleeveEnd};
use tartan_scenarios::figures::{aim, below, header, row, section};
use tartan_scenarios::way::Way;
use tartan_scenarios::{Lab, inside, lock, wait_until};

use crate::hand::{Hand, Host, ip, path};
use crate::median;

const ROUNDS: usize = 11;
/// UDP port of the sleeve and of the socat tunnel.
const PORT: u16 = 8473;
/// MTU of the underlay, in bytes.
const MTU: u32 = 1500;

/// A network path between two pods, and its measurements.
struct Series {
    name: &'static str,
    way: Way,
    rates: Vec<f64>,
    cpu: Vec<f64>,
    round_trips: Vec<f64>,
}

/// A child process that is killed on drop.
struct Program(Child);

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn sleeve() {
    let _lock = lock();
    let up = |name| Lab::beside(name, &["--nodes", "1", "--pods", "0", "--family", "ipv4"]);
    let (lab, other) = (up("bench-sleeve"), up("bench-sleeve-2"));
    let (vxlan, again) =
        (Hand::overlay(&lab, Family::Ipv4, Family::Ipv4), Hand::overlay(&other, Family::Ipv4, Family::Ipv4));
    let through_sleeve = |number, is_sealed| {
        let mtu = MTU - Family::Ipv4.sleeve_overhead(is_sealed);
        Hand::through(&lab, number, "tartan-sl", mtu, |host, peer| tunnel(host, peer, is_sealed))
    };
    let ((plain, _plain), (sealed, _sealed)) = (through_sleeve(0, false), through_sleeve(1, true));
    let (single, _single) = Hand::through(&lab, 2, "single", MTU - 28, one_packet_a_call);
    let mut all = [
        ("VXLAN", vxlan),
        ("VXLAN, A/A control", again),
        ("sleeve", plain),
        ("encrypted sleeve", sealed),
        ("socat, one packet per system call", single),
    ]
    .map(|(name, hand)| Series {
        name,
        way: hand.pods(),
        rates: Vec::new(),
        cpu: Vec::new(),
        round_trips: Vec::new(),
    });
    for round in 0..=ROUNDS {
        all.rotate_left(1);
        for series in &mut all {
            let (rate, cpu) = series.way.free_stream();
            let round_trip = series.way.round_trip();
            // The first round warms up.
            if round > 0 {
                series.rates.push(rate);
                series.cpu.push(cpu);
                series.round_trips.push(round_trip);
            }
        }
    }
    section(
        "The sleeve",
        &format!(
            "Tartan's userspace tunnel as a library, between manually configured IPv4 hosts. One TCP stream may use all cores. Figures \
         are medians of {ROUNDS} rounds, relative to manual VXLAN."
        ),
    );
    print(&all);
    println!("BENCH-END");
}

fn print(all: &[Series]) {
    let find = |name: &str| all.iter().find(|series| series.name == name).expect("a series");
    let rate = |name| median(find(name).rates.clone());
    let cpu = |name| median(find(name).cpu.clone());
    let round_trip = |name| median(find(name).round_trips.clone());
    println!("| Tunnel | Throughput ↑ | CPU time per GB ↓ | Round trip ↓ |\n|---|---|---|---|");
    for name in ["VXLAN, A/A control", "sleeve", "encrypted sleeve", "socat, one packet per system call"] {
        println!(
            "| {name} | {:.2} | {:.2} | {:.2} |",
            rate(name) / rate("VXLAN"),
            cpu(name) / cpu("VXLAN"),
            round_trip(name) / round_trip("VXLAN")
        );
    }
    println!();
    header();
    for (name, base) in [("sleeve", "VXLAN"), ("encrypted sleeve", "sleeve")] {
        let ratio = rate(name) / rate(base);
        row(
            &format!("Throughput: {name} / {base}"),
            &format!("{ratio:.2}"),
            &aim("at least 0.5", ratio >= 0.5),
        );
    }
    below(
        "Time that the sleeve adds to a round trip",
        round_trip("sleeve") - round_trip("VXLAN"),
        40.0,
        "µs",
    );
}

/// Starts the sleeve on a host, as an agent does.
fn tunnel(host: &Host, peer: &Host, is_sealed: bool) -> Tunnel {
    let id = |host: &Host| NodeId::from_bytes([host.number as u8; 16]);
    let config = Config {
        node: id(host),
        listen: vec![SocketAddr::new(host.address, PORT)],
        mtu: MTU.try_into().expect("an MTU"),
        queues: 1,
        random: host.number.into(),
    };
    let direction =
        |to: &Host| DirectionKeys { spi: 0x1000 + to.number, sleeve: [to.number as u8; 36], esp: [0; 36] };
    let keys = || PeerKeys {
        send: direction(peer),
        receive: direction(host),
        peer: id(peer),
        fingerprint: [0; 32],
        password_line: 1,
    };
    let peer_config = TunnelPeer {
        routes: vec![peer.block(Family::Ipv4)],
        keys: is_sealed.then(keys),
        requires_sealing: is_sealed,
        ..TunnelPeer::new(SocketAddr::new(peer.address, PORT))
    };
    let tunnel = inside(&path(&host.netns), || Tunnel::start(config, |_| ())).expect("a tunnel");
    tunnel.set(BTreeMap::from([(id(peer), peer_config)]));
    ip(&host.pod, &format!("link set eth0 gso_max_size {}\n", SleeveEnd::GSO_MAX_SIZE));
    tunnel
}

/// Starts a socat tunnel that reads and sends one packet at a time, as flannel's udp backend does.
fn one_packet_a_call(host: &Host, peer: &Host) -> Program {
    let udp = format!("UDP-DATAGRAM:{}:{PORT},bind={}:{PORT}", peer.address, host.address);
    let mut socat = Command::new("ip");
    socat.args(["netns", "exec", &host.netns, "socat", &udp, "TUN,tun-name=single,iff-no-pi,iff-up"]);
    let program = Program(socat.stdin(Stdio::null()).spawn().expect("iproute2 is installed"));
    wait_until("socat has made its device", Duration::from_secs(10), || {
        let show = ["-n", &host.netns, "link", "show", "single", "up"];
        Command::new("ip").args(show).output().is_ok_and(|shown| !shown.stdout.is_empty())
    });
    program
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
