//! A NAT router between a node and the lab's underlay network.

use std::os::fd::AsRawFd;
use std::process::Command;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

use crate::inside;
use crate::{Lab, run_command};

impl Lab {
    /// Puts a node behind a NAT router, like a machine at home or in a cloud. The node gets a private address, and the UDP
    /// ports of both tunnels are forwarded to it from the address `public`.
    #[track_caller]
    pub fn put_behind_nat(&self, node: &str, public: &str) {
        // Namespaces with this prefix are deleted when the lab is taken down.
        let nat = format!("tartan-{}_nat", self.name());
        let node = format!("tartan-{}_{node}", self.name());
        // Load the NAT rules first: a flow that conntrack sees before they are loaded is never translated. Peers still send to
        // the node's old address. If the router forwarded such a packet, it would treat the node's own packets as replies, and
        // give them the old address.
        let script = format!(
            "set -e
             ip netns add {nat}
             ip netns exec {nat} nft 'table ip nat {{
               chain in {{ type nat hook prerouting priority -100; ip daddr {public} udp dport {{ 8472, 8473 }} dnat to 10.77.0.2; }}
               chain out {{ type nat hook postrouting priority 100; oifname \"outer\" snat to {public}; }}
             }}'
             ip -n {node} link set eth0 netns {nat} name outer
             ip -n {nat} address add {public}/16 dev outer
             ip -n {nat} link set outer up
             ip -n {nat} link set lo up
             ip -n {nat} link add inner type veth peer name eth0 netns {node}
             ip -n {nat} address add 10.77.0.1/24 dev inner
             ip -n {nat} link set inner up
             ip -n {node} address add 10.77.0.2/24 dev eth0
             ip -n {node} link set eth0 up
             ip -n {node} route add default via 10.77.0.1
             ip netns exec {nat} sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'"
        );
        run_command(Command::new("sh").args(["-c", &script])).ok();
    }

    /// Flushes a NAT router's conntrack table, as a restart would.
    pub fn flush_router(&self, router: &str) {
        // A netlink header with IPCTNL_MSG_CT_DELETE and NLM_F_REQUEST | NLM_F_ACK, and an empty `nfgenmsg`.
        let request =
            [&20_u32.to_ne_bytes()[..], &0x0102_u16.to_ne_bytes(), &5_u16.to_ne_bytes(), &[0; 12]].concat();
        let open = || {
            socket(
                AddressFamily::Netlink,
                SockType::Raw,
                SockFlag::SOCK_CLOEXEC,
                SockProtocol::NetlinkNetFilter,
            )
        };
        let socket = inside(&self.netns(router), open).expect("a netlink socket");
        send(socket.as_raw_fd(), &request, MsgFlags::empty()).expect("the request is sent");
        let mut answer = [0; 64];
        recv(socket.as_raw_fd(), &mut answer, MsgFlags::empty()).expect("an answer");
        assert_eq!(answer.get(16..20), Some(&[0; 4][..]), "the kernel flushes the table");
    }

    /// Runs a shell script in the network namespace of a router, or in the lab's underlay namespace `wire`.
    #[track_caller]
    pub fn on_router(&self, router: &str, script: &str) {
        run_command(Command::new("ip").args([
            "netns",
            "exec",
            &self.netns_name(router),
            "sh",
            "-ec",
            script,
        ]))
        .ok();
    }
}
