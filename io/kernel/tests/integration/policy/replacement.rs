//! Tests that replacing an identity, or the whole table, loses no allowed packet and passes no denied one.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tartan_dataplane::policy::Direction::Ingress;
use tartan_dataplane::policy::{PortClass, Stage};
use tartan_dataplane::{KernelState, Key, Row, Step, StepError, diff};
use tartan_kernel::Kernel;

use super::fixtures::{
    CLIENT, OTHER, SERVER, Topology, at_stage, binding, counted, create_all, host_endpoint, identity, ip,
    is_denied, local_pod, member, passes, peer_set, policy_table, remote_entry, remote_identity,
    remote_peer_set, remote_pod, run_nft, socket, table_with_stages,
};
use super::rows::{follow, settle};
use crate::common::{apply_ok, lacks_table_ownership};

const PORTS: (u16, u16) = (1000, 2999);

/// Returns the number of replacements: `usual`, unless `cargo xtask soak` asks for more.
fn rounds(usual: u32) -> u32 {
    std::env::var("TARTAN_REPLACEMENTS").map_or(usual, |number| number.parse().unwrap())
}

/// Returns the rows with which the server accepts `CLIENT` but not `OTHER`. The IDs and the epoch depend on `round`.
fn rows(round: u32, is_remote: bool) -> Vec<Row> {
    let (allowed, closed) = (2 * round + 1, 2 * round + 2);
    let mut rows = vec![policy_table(round.into())];
    if is_remote {
        rows.extend([remote_peer_set(allowed, &[]), remote_peer_set(closed, &[])]);
        rows.extend(CLIENT.map(|client| remote_entry(allowed, client, true)));
        rows.push(remote_identity(round, &[(17, PORTS, PortClass::ALL, allowed)], closed));
        rows.extend(SERVER.map(|server| remote_pod(server, round)));
        rows.extend(CLIENT.into_iter().chain(OTHER).map(local_pod));
    } else {
        let (allowed, closed) = (allowed.into(), closed.into());
        rows.extend([peer_set(allowed, Ingress, &[(CLIENT[1], CLIENT[1])]), peer_set(closed, Ingress, &[])]);
        rows.push(member(allowed, CLIENT[0]));
        rows.push(identity(round.into(), Ingress, &[(PORTS.0, PORTS.1, allowed)], closed));
        rows.extend(SERVER.map(|server| binding(Ingress, server, round.into())));
    }
    rows
}

/// Runs `change` while both clients send datagrams as fast as they can. The port changes with each one, so that most
/// datagrams are evaluated. Asserts that the server receives all of `CLIENT`'s datagrams and no others.
fn assert_no_gap(net: &Topology, change: impl FnOnce()) {
    let ([ipv4, ipv6], is_done) = (CLIENT, AtomicBool::new(false));
    run_nft(
        &net.server,
        &format!(
            "table inet test {{ counter allowed {{}}; counter denied {{}}; chain input {{ type filter hook input priority 0; \
             meta l4proto != udp accept; ip saddr {ipv4} counter name allowed drop; \
             ip6 saddr {ipv6} counter name allowed drop; counter name denied drop; }}; }}"
        ),
    );
    let sockets = [0, 1].map(|family| [CLIENT, OTHER].map(|from| socket(&net.client, from[family], 0)));
    let send = || {
        let mut sent = 0;
        for port in (PORTS.0..=PORTS.1).cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
            for (sockets, server) in sockets.iter().zip(SERVER) {
                sockets
                    .iter()
                    .for_each(|it| _ = it.send_to(b"x", SocketAddr::new(ip(server), port)).unwrap());
                sent += 1;
            }
        }
        sent
    };
    let sent: u64 = thread::scope(|scope| {
        let sender = scope.spawn(send);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(change));
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        sender.join().unwrap()
    });
    println!("{sent} allowed and {sent} denied datagrams");
    assert!(sent > 1000, "{sent}");
    assert_eq!((counted(&net.server, "allowed"), counted(&net.server, "denied")), (sent, 0));
}

/// Applies the difference between `host` and `want` in one call.
fn change_to(kernel: &mut Kernel, host: &mut KernelState, want: Vec<Row>) {
    let steps = diff(&want.into_iter().collect(), host);
    apply_ok(kernel, &Vec::from_iter(steps.into_iter().filter(|step| matches!(step.key(), Key::Policy(_)))));
    follow(kernel, host);
}

#[test]
fn replacing_an_identity_leaves_no_gap() {
    for is_remote in [true, false] {
        let net = Topology::new();
        let mut kernel = net.router.kernel();
        let mut host = kernel.read(&[]).unwrap();
        change_to(&mut kernel, &mut host, rows(0, is_remote));
        assert_no_gap(&net, || {
            (1..=rounds(100)).for_each(|round| change_to(&mut kernel, &mut host, rows(round, is_remote)));
        });
    }
}

#[test]
fn replacing_the_host_endpoint_of_a_link_leaves_no_gap() {
    let rows = |round: u32| {
        let mut rows = vec![table_with_stages(round.into(), &[Stage::Forwarded])];
        rows.push(peer_set(1, Ingress, &CLIENT.map(|client| (client, client))));
        rows.push(at_stage(Stage::Forwarded, identity(2, Ingress, &[], 1)));
        rows.push(host_endpoint(Stage::Forwarded, Ingress, None, 2));
        rows.extend((round % 2 == 1).then(|| host_endpoint(Stage::Forwarded, Ingress, Some("c"), 2)));
        rows
    };
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let mut host = kernel.read(&[]).unwrap();
    change_to(&mut kernel, &mut host, rows(0));
    assert_no_gap(&net, || {
        (1..=rounds(100)).for_each(|round| change_to(&mut kernel, &mut host, rows(round)))
    });
}

#[test]
fn replacing_a_forwarding_policy_always_cuts_a_busy_flow() {
    let rows = |round: u32| {
        let allowed = [(CLIENT[0], CLIENT[0])];
        let mut rows = vec![table_with_stages(round.into(), &[Stage::Forwarded])];
        rows.extend([peer_set(1, Ingress, &allowed), peer_set(2, Ingress, &[])]);
        rows.extend([1, 2].map(|id| at_stage(Stage::Forwarded, identity(id, Ingress, &[], id))));
        rows.push(host_endpoint(Stage::Forwarded, Ingress, None, 1 + u64::from(round % 2)));
        rows
    };
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let mut host = kernel.read(&[]).unwrap();
    let (client, server) = (socket(&net.client, CLIENT[0], 0), socket(&net.server, SERVER[0], PORTS.0));
    client.connect(server.local_addr().unwrap()).unwrap();
    server.set_nonblocking(true).unwrap();
    let drain = || std::iter::from_fn(|| server.recv(&mut [0]).ok()).take(10_000).count();
    let is_done = AtomicBool::new(false);
    let leaks: Vec<u32> = thread::scope(|scope| {
        scope.spawn(|| {
            let deadline = Instant::now() + Duration::from_secs(600);
            while !is_done.load(Ordering::Relaxed) && Instant::now() < deadline {
                client.send(b"x").ok();
            }
        });
        let is_wrong = |round: &u32| {
            change_to(&mut kernel, &mut host, rows(*round));
            drain();
            // One datagram may have been in flight.
            let is_flowing = |_| {
                thread::sleep(Duration::from_millis(5));
                drain() > 1
            };
            if round.is_multiple_of(2) { !(0..1000).any(is_flowing) } else { is_flowing(0) }
        };
        let leaks = (0..rounds(100)).filter(is_wrong).collect();
        is_done.store(true, Ordering::Relaxed);
        leaks
    });
    assert!(leaks.is_empty(), "the flow has the wrong verdict in the rounds {leaks:?}");
}

#[test]
fn replacing_the_table_leaves_no_gap() {
    for is_remote in [true, false] {
        let net = Topology::new();
        let mut kernel = net.router.kernel();
        kernel.disable_table_ownership();
        let mut host = kernel.read(&[]).unwrap();
        change_to(&mut kernel, &mut host, rows(0, is_remote));
        assert_no_gap(&net, || {
            for round in 1..=rounds(15) {
                run_nft(&net.router, "add chain inet tartan-policy unknown");
                assert!(follow(&mut kernel, &mut host));
                change_to(&mut kernel, &mut host, rows(round, is_remote));
            }
        });
        let ruleset = run_nft(&net.router, "list ruleset");
        assert!(!ruleset.contains("unknown") && !ruleset.contains("temporary"), "{ruleset}");
    }
}

/// The copy that a killed agent has left denies everything here, so that the test sees when it is gone.
#[test]
fn interrupted_replacement_is_completed() {
    let net = Topology::new();
    net.serve(SERVER[0], PORTS.0);
    let copy = "table inet tartan-policy-temporary { chain forward { type filter hook forward priority 0; drop; }; }";
    // The table itself is first missing and then complete. In the last round, it is no longer needed.
    for want in [rows(0, true), rows(1, true), Vec::new()] {
        run_nft(&net.router, copy);
        assert!(is_denied(&net, CLIENT[0], SERVER[0], PORTS.0));
        let mut kernel = net.router.kernel();
        let mut host = kernel.read(&[]).unwrap();
        settle(&mut kernel, &mut host, &want);
        assert!(passes(&net, CLIENT[0], SERVER[0], PORTS.0));
        assert_eq!(is_denied(&net, OTHER[0], SERVER[0], PORTS.0), !want.is_empty());
        assert!(!run_nft(&net.router, "list tables").contains("temporary"));
    }
}

#[test]
fn a_second_agent_leaves_no_copy() {
    if lacks_table_ownership() {
        return;
    }
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    apply_ok(&mut kernel, &create_all(&rows(0, true)));
    // An empty copy makes the table count as damaged.
    run_nft(&net.router, "add table inet tartan-policy-temporary");
    let results = net.router.kernel().apply(&[Step::Create { row: policy_table(1) }]);
    assert!(matches!(results[..], [Err(StepError::Kernel { errno: libc::EPERM, .. })]), "{results:?}");
    assert!(!run_nft(&net.router, "list table inet tartan-policy-temporary").contains("chain"));
}
