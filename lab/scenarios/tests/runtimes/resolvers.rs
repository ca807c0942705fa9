//! Containers keep the name servers that users have chosen for them.

use std::net::{IpAddr, UdpSocket};

use tartan_model::Family;
use tartan_scenarios::inside;
use tartan_scenarios::site::{Engine, Host};

const INTRANET: [u8; 4] = [198, 51, 100, 7];

/// Answers every query for an IPv4 address with [`INTRANET`], and all others with no record (RFC 1035, section 4.1).
fn serve(socket: &UdpSocket) {
    let mut query = [0; 512];
    while let Ok((_, client)) = socket.recv_from(&mut query) {
        let end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
        let is_ipv4 = query[end - 4..end - 2] == [0, 1];
        let mut answer =
            [&query[..2], &[0x81, 0x80, 0, 1, 0, is_ipv4.into(), 0, 0, 0, 0], &query[12..end]].concat();
        if is_ipv4 {
            answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4].into_iter().chain(INTRANET));
        }
        socket.send_to(&answer, client).unwrap();
    }
}

/// Runs the company's name server on `other`. The resolver of `host` does not know its names.
pub(crate) fn containers_use_the_chosen_server(host: &Host, other: &Host) {
    let server = other.address(Family::Ipv4);
    let socket = inside(&other.netns(), || UdpSocket::bind((server, 53))).unwrap();
    std::thread::spawn(move || serve(&socket));
    if host.engine == Engine::Docker {
        host.end_docker("TERM");
        host.run(&format!(r#"echo '{{"dns": ["169.254.1.53", "{server}"]}}' >/etc/docker/daemon.json"#));
        host.start_engine("");
    }
    host.start(
        "office",
        &if host.engine == Engine::Podman { format!("--dns {server}") } else { String::new() },
    );
    host.assert_finds("office", "office.tartan", &host.addresses("office"));
    // Docker would also ask the second server by itself if Tartan's failed.
    host.assert_finds("office", "intranet.example.com 169.254.1.53", &[IpAddr::from(INTRANET)]);
}
