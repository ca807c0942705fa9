//! A flood of datagrams from an allowed pod and a denied pod. Each datagram goes to a new port, so that it starts a new flow
//! and policies evaluate it.

use std::net::{IpAddr, UdpSocket};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::{Lab, inside};

const PORTS: std::ops::Range<u16> = 20_000..22_000;

/// The result of a flood: the number of datagrams that each client sent, and the numbers that the servers received from each
/// client.
#[derive(Debug, Clone, Copy)]
pub struct Flood {
    sent: u64,
    allowed: u64,
    denied: u64,
}

impl Flood {
    /// Sends from both clients to all addresses of the servers while `during` runs. The first client is the allowed one.
    #[track_caller]
    pub fn count(lab: &Lab, clients: [&str; 2], servers: &[&str], during: &dyn Fn()) -> Flood {
        let addresses = |pod: &str| lab.addresses(&format!("default/{pod}"));
        let from =
            |address: IpAddr| format!("ip{} saddr {address}", if address.is_ipv6() { "6" } else { "" });
        let allowed: String =
            addresses(clients[0]).into_iter().map(|it| from(it) + " counter name allowed drop; ").collect();
        let rules = format!(
            "table inet flood {{ counter allowed {{}}; counter denied {{}}; chain input {{ \
             type filter hook input priority 0; meta l4proto != udp accept; udp dport != {}-{} accept; \
             {allowed} counter name denied drop; }}; }}",
            PORTS.start, PORTS.end
        );
        servers.iter().for_each(|server| drop(lab.in_pod(server, &["nft", &rules])));
        let targets: Vec<IpAddr> = servers.iter().flat_map(|server| addresses(server)).collect();
        let bind = |pod| inside(&lab.netns(&format!("default_{pod}")), || UdpSocket::bind("[::]:0"));
        let (sockets, is_done) = (clients.map(|pod| bind(pod).expect("a socket")), AtomicBool::new(false));
        let send = || {
            let ports = PORTS.cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
            let each = |port: u16| {
                for (socket, target) in
                    sockets.iter().flat_map(|socket| targets.iter().map(move |it| (socket, it)))
                {
                    socket.send_to(b"x", (*target, port)).expect("to send");
                }
                thread::sleep(Duration::from_micros(200));
                targets.len() as u64
            };
            ports.map(each).sum()
        };
        let sent = thread::scope(|scope| {
            let sender = scope.spawn(send);
            let outcome = catch_unwind(AssertUnwindSafe(during));
            is_done.store(true, Ordering::Relaxed);
            outcome.unwrap_or_else(|panic| resume_unwind(panic));
            sender.join().expect("the sender")
        });
        let received = |counter: &str| {
            let of = |server: &&str| {
                let text = lab.in_pod(server, &["nft", "list", "counter", "inet", "flood", counter]);
                let count = text.split_whitespace().skip_while(|word| *word != "packets").nth(1);
                count.and_then(|count| count.parse::<u64>().ok()).expect("a counter")
            };
            servers.iter().map(of).sum()
        };
        let flood = Flood { sent, allowed: received("allowed"), denied: received("denied") };
        servers.iter().for_each(|server| drop(lab.in_pod(server, &["nft", "delete table inet flood"])));
        flood
    }

    /// Asserts that all allowed datagrams have arrived, and no others.
    #[track_caller]
    pub fn assert_exact(self) {
        println!("{self:?}");
        assert!(self.sent > 0 && (self.allowed, self.denied) == (self.sent, 0), "{self:?}");
    }
}
