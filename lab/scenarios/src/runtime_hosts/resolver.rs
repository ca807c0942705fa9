//! A DNS resolver that knows only the name `outside.example`.

use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::thread;

use tartan_kernel::netns;
use tartan_vm::Machine;

const HEADER: usize = 12;
const NAME: &[u8] = b"\x07outside\x07example\x00";
/// The type and class fields of a DNS record: type A, class IN.
const ADDRESS: [u8; 4] = [0, 1, 0, 1];
/// The rest of the answer record after its type and class: a TTL of 0, the data length, and the address 203.0.113.7.
const DATA: [u8; 10] = [0, 0, 0, 0, 0, 4, 203, 0, 113, 7];

/// Serves DNS on port 53 of all addresses of a machine, until the test process exits.
pub(super) fn start(machine: &Machine) {
    let namespace = netns::open(&machine.path("/proc/1/ns/net")).expect("the machine's network");
    let socket = netns::run_in(namespace.as_fd(), || UdpSocket::bind("0.0.0.0:53")).expect("a thread");
    let socket = socket.expect("the agent leaves port 53 free");
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            if let Some(reply) = buffer.get(..length).and_then(reply_to) {
                let _ = socket.send_to(&reply, client);
            }
        }
    });
}

fn reply_to(query: &[u8]) -> Option<Vec<u8>> {
    let (header, rest) = query.split_at_checked(HEADER)?;
    let (name, rest) = rest.split_at_checked(rest.iter().position(|byte| *byte == 0)? + 1)?;
    let kind = rest.get(..ADDRESS.len())?;
    let (code, answers) = if name == NAME { (0, u8::from(kind == ADDRESS)) } else { (3, 0) };
    let reply = [header.get(..2)?, &[0x81, 0x80 | code, 0, 1, 0, answers, 0, 0, 0, 0], name, kind].concat();
    Some([reply, [NAME, &ADDRESS, &DATA].concat().repeat(answers.into())].concat())
}
