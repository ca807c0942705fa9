//! Tests that one pod can neither exhaust the agent's resources nor starve other pods.

use std::io::Write;
use std::net::UdpSocket;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::time::Duration;
use std::{fs, thread};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use tartan_scenarios::{figures, inside, wait_until};

use crate::{TIMEOUT, on_lab, up};

fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), body].concat()
}

#[test]
fn a_proxy_that_never_reads_responses_costs_little_memory() {
    let lab = up("--preset canal --nodes 1 --pods 0 --set serviceMesh=true");
    on_lab(&lab, "pod add web --node n1 -l tartan.dev/proxy=envoy");
    let address = SocketAddr::from_abstract_name("tartan-authz").unwrap();
    let connect = || inside(&lab.netns("default_web"), || UnixStream::connect_addr(&address));
    wait_until("the agent listens", TIMEOUT, || connect().is_ok());
    let before = figures::resident_kib(lab.agent("n1"));

    // HPACK-encoded headers of a POST to the gRPC method. The SETTINGS frame below sets a window of 0 bytes, which blocks all
    // responses.
    let head = b"\x83\x86\x01\x01x\x04\x2a/envoy.service.auth.v3.Authorization/Check";
    let call = |stream| [frame(1, 4, stream, head), frame(0, 1, stream, &[0; 5])].concat();
    let mut bytes =
        [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[0, 4, 0, 0, 0, 0])].concat();
    bytes.extend((1..2000).step_by(2).flat_map(call));
    let mut most = before;
    let flood = |_| {
        let mut connection = connect().unwrap();
        connection.set_write_timeout(Some(Duration::from_secs(1))).unwrap();
        // Ignore errors, because the agent may close the connection.
        let _ = connection.write_all(&bytes);
        thread::sleep(Duration::from_millis(20));
        most = most.max(figures::resident_kib(lab.agent("n1")));
        connection
    };
    let _connections: Vec<UnixStream> = (0..256).map(flood).collect();
    println!("the agent grew by {} KiB", most - before);
    assert!(most - before < 24 << 10, "from {before} KiB to {most} KiB");
}

#[test]
fn names_of_containers_are_answered_while_one_floods_a_silent_resolver() {
    let lab = up("--nodes 1 --pods 2");
    let _silent = inside(&lab.netns("wire"), || UdpSocket::bind("172.30.255.254:53")).unwrap();
    let resolvers = lab.file("n1", "resolv.conf");
    fs::write(&resolvers, "nameserver 172.30.255.254\n").unwrap();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    mount(Some(&resolvers), "/etc/resolv.conf", None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    lab.configure("n1", "names = true");

    let [flooder, client] = ["default_p1", "default_p2"]
        .map(|pod| inside(&lab.netns(pod), || UdpSocket::bind("0.0.0.0:0")).unwrap());
    let ask = |socket: &UdpSocket, name: &str, zone: &str| {
        let label = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
        let question =
            [&[0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], &*label(name), &label(zone), &[0, 0, 1, 0, 1]].concat();
        socket.send_to(&question, "169.254.1.53:53").is_ok()
    };
    client.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    let is_answered = || ask(&client, "p1", "tartan") && client.recv(&mut [0; 512]).is_ok();
    wait_until("names are served", TIMEOUT, is_answered);
    // Each answer also proves that the earlier queries have left the socket's queue.
    for round in 0..60 {
        (0..50).for_each(|number| assert!(ask(&flooder, &format!("h{round}-{number}"), "example")));
        assert!(is_answered(), "after {round} rounds");
    }
}
