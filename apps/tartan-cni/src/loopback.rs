//! The plugin `loopback`, which sets `lo` up in a container. containerd calls it for every pod, and k3s, RKE2 and k0s ship it
//! only with their own network. This program serves as that plugin when its file has that name.

use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::path::Path;

use nix::errno::Errno;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::libc;
use nix::net::if_::InterfaceFlags;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};
use serde_json::{Value, json};
use tartan_api::cni::Version;
use tartan_api::conflist::SIGNATURE;

use crate::environment::Environment;
use crate::failure::{Failure, code};
use crate::{CommandResult, config, netns, serve};

const NAME: &str = "lo";
/// The index of `lo` in every network namespace (`LOOPBACK_IFINDEX`).
const INDEX: i32 = 1;
/// The length of `struct nlmsghdr` (netlink(7)).
const HEADER: usize = 16;

/// Runs the runtime's command.
pub(crate) fn command(environment: &Environment, text: &[u8]) -> CommandResult {
    match environment.command()? {
        "ADD" => {
            let version = config::version(text)?;
            let path = enter(environment)?;
            set_up().map_err(|errno| failed("cannot set lo up", errno))?;
            // In a chain, the result of the earlier plugins is passed on.
            let previous = config::from_json::<Value>(text)?.get_mut("prevResult").map(Value::take);
            Ok(Some(previous.map_or_else(|| result(version, path), Ok)?))
        }
        "CHECK" => {
            enter(environment)?;
            match addresses()?.any(|entry| entry.flags.contains(InterfaceFlags::IFF_UP)) {
                true => Ok(None),
                false => Err(Failure::new(code::IO, "lo is down")),
            }
        }
        // Nothing is allocated, and `lo` disappears with its namespace.
        "DEL" | "GC" | "STATUS" => Ok(None),
        "VERSION" => serve::version(text),
        other => Err(serve::unknown(other)),
    }
}

/// Moves this thread into the container's network namespace, and returns the namespace's path.
fn enter(environment: &Environment) -> Result<&str, Failure> {
    let path = environment.netns()?;
    let netns = netns::open(Path::new(path))?;
    setns(netns, CloneFlags::CLONE_NEWNET).map_err(|errno| failed("cannot enter the namespace", errno))?;
    Ok(path)
}

/// Sends `RTM_SETLINK` with a `struct ifinfomsg` (rtnetlink(7)), and reads the acknowledgement.
fn set_up() -> nix::Result<()> {
    let (kind, flags) = (SockType::Raw, SockFlag::SOCK_CLOEXEC);
    let socket = socket(AddressFamily::Netlink, kind, flags, SockProtocol::NetlinkRoute)?;
    let flags = u16::try_from(libc::NLM_F_REQUEST | libc::NLM_F_ACK).map_err(|_| Errno::EINVAL)?;
    let up = libc::IFF_UP.to_ne_bytes();
    let header = [&32_u32.to_ne_bytes()[..], &libc::RTM_SETLINK.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]];
    let link = [[0; 4], INDEX.to_ne_bytes(), up, up];
    send(socket.as_raw_fd(), &[header.concat(), link.concat()].concat(), MsgFlags::empty())?;
    let mut answer = [0; HEADER + 4];
    recv(socket.as_raw_fd(), &mut answer, MsgFlags::empty())?;
    let [.., a, b, c, d] = answer;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(Errno::from_raw(-error)),
    }
}

fn addresses() -> Result<impl Iterator<Item = InterfaceAddress>, Failure> {
    let all = getifaddrs().map_err(|errno| failed("cannot read the addresses of lo", errno))?;
    Ok(all.filter(|entry| entry.interface_name == NAME))
}

fn result(version: Version, sandbox: &str) -> Result<Value, Failure> {
    let ip = |entry: InterfaceAddress| {
        let address = entry.address?;
        let (address, length, family) = match address.as_sockaddr_in() {
            Some(ipv4) => (IpAddr::from(ipv4.ip()), 8, "4"),
            None => (address.as_sockaddr_in6()?.ip().into(), 128, "6"),
        };
        let address = format!("{address}/{length}");
        Some(match version < Version::V1_0_0 {
            true => json!({"version": family, "interface": 0, "address": address}),
            false => json!({"interface": 0, "address": address}),
        })
    };
    let ips: Vec<Value> = addresses()?.filter_map(ip).collect();
    let interface = json!({"name": NAME, "mac": "00:00:00:00:00:00", "sandbox": sandbox});
    Ok(json!({"cniVersion": version, "interfaces": [interface], "ips": ips}))
}

fn failed(what: &str, errno: Errno) -> Failure {
    // `black_box` keeps the signature in the program as one piece of text.
    let program = std::hint::black_box(SIGNATURE);
    Failure::new(code::IO, format!("{program}: {what}: {}", errno.desc()))
}
