//! A simulated Calico node with two pods. Its links, routes and objects are those of Calico 3.32.

use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, run};
use tartan_model::{Family, PodName};
use tartan_netlab::respond::Responder;
use tartan_netlab::wire::{self, Layout};

use crate::calico_kinds::object;
use crate::stage::netns;

const NAME: &str = "n2";
/// The node's block lies in the `podCIDRs` of the Tartan node, because Calico ignores those.
const BLOCK: &str = "10.244.1.0/26";
const TUNNEL: &str = "10.244.1.5";
/// The MAC address that Felix derives from [`NAME`].
const MAC: &str = "66:40:24:34:76:fc";
/// The first pod has the block's first address, and the second has borrowed its address from a block without a node.
const PODS: [(&str, &str); 2] = [("friend", "10.244.1.0"), ("stranger", "10.244.9.1")];

pub(super) struct CalicoNode<'a> {
    agents: &'a Agents,
}

fn underlay(index: u32) -> tartan_model::InterfaceAddress {
    Layout::plain(Family::Ipv4).node_address(index).unwrap()
}

impl<'a> CalicoNode<'a> {
    pub(super) fn start(agents: &'a Agents, has_vxlan: bool) -> CalicoNode<'a> {
        let node = CalicoNode { agents };
        wire::plug(agents.name(), NAME, 2, Layout::plain(Family::Ipv4)).unwrap();
        node.run("sysctl -qw net.ipv4.ip_forward=1");
        let mut annotations = json!({"projectcalico.org/IPv4Address": underlay(2)});
        if has_vxlan {
            annotations["projectcalico.org/IPv4VXLANTunnelAddr"] = TUNNEL.into();
            node.run(&format!(
                "ip link add vxlan.calico address {MAC} up type vxlan id 4096 local {} dev eth0 dstport 4789 nolearning
                 ip address add {TUNNEL}/32 dev vxlan.calico",
                underlay(2).address()
            ));
        }
        let lent = json!({"cidr": "10.244.9.0/26", "allocations": [null, 0], "attributes": [{"secondary": {"node": NAME}}]});
        let metadata =
            json!({"name": NAME, "labels": {"tartan.dev/agent": "disabled"}, "annotations": annotations});
        let mut objects = vec![
            object("IPAMBlock", "10-244-1-0-26", &json!({"cidr": BLOCK, "affinity": format!("host:{NAME}")})),
            object("IPAMBlock", "10-244-9-0-26", &lent),
            json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata}),
        ];
        objects.extend(PODS.map(|(name, address)| node.start_pod(name, address)));
        agents.write(&objects).unwrap();
        node
    }

    pub(super) fn pods(&self) -> [(PathBuf, IpAddr); 2] {
        PODS.map(|(name, address)| (netns(self.agents, name), address.parse().unwrap()))
    }

    /// Runs a script in the node's network namespace.
    pub(super) fn run(&self, script: &str) -> String {
        run(Command::new("ip").args(["netns", "exec", &self.agents.name().netns(NAME), "sh", "-euc", script]))
            .unwrap()
    }

    /// Starts BIRD with a mesh session to `n1`. As in calico-node, it installs no route until that peer has sent all of its own.
    pub(super) fn start_bird(&self) {
        let folder = self.agents.name().directory();
        let [peer, own] = [1, 2].map(|index| underlay(index).address());
        let config = format!(
            "router id {own}; protocol device {{}} protocol direct {{ ipv4; interface \"eth0\"; }}
             protocol kernel {{ graceful restart; ipv4 {{ export where source = RTS_BGP; }}; }}
             protocol static {{ ipv4; route {BLOCK} blackhole; }}
             protocol bgp {{
               local {own} as 64512; neighbor {peer} as 64512; multihop; graceful restart; connect delay time 1;
               default bgp_local_pref 2147482623; ipv4 {{ add paths on; import all; export where source = RTS_STATIC; }};
             }}"
        );
        std::fs::write(folder.join("bird.conf"), config).unwrap();
        self.run(&format!("cd '{}'; bird -R -c bird.conf -s bird.ctl", folder.display()));
    }

    /// Routes the IPAMBlocks of `n1` as Felix does, if that Node's annotations describe a tunnel device.
    pub(super) fn follow_blocks(&self) {
        let get = |what| -> Value {
            serde_json::from_str(
                &run(&mut self.agents.control().kubectl(&["get", what, "--output=json"])).unwrap(),
            )
            .unwrap()
        };
        let peer = get("node/n1");
        let names = ["IPv4Address", "IPv4VXLANTunnelAddr", "VXLANTunnelMACAddr"];
        let values =
            names.map(|name| peer["metadata"]["annotations"][format!("projectcalico.org/{name}")].as_str());
        let [Some(address), Some(tunnel), Some(mac)] = values else { return };
        for block in get("ipamblocks")["items"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["spec"]["affinity"] == "host:n1")
        {
            self.run(&format!(
                "ip neighbor replace {tunnel} lladdr {mac} nud permanent dev vxlan.calico
                 bridge fdb replace {mac} dst {} self permanent dev vxlan.calico
                 ip route replace {} via {tunnel} dev vxlan.calico onlink",
                address.split('/').next().unwrap(),
                block["spec"]["cidr"]
            ));
        }
    }

    /// Starts a pod that ignores pings, as if a policy denied them. Returns its Pod, before the kubelet has reported an address.
    fn start_pod(&self, name: &str, address: &str) -> Value {
        let pod: PodName = format!("default/{name}").parse().unwrap();
        let place = self.agents.name().pod_netns(&pod);
        let inside = wire::namespace(&place).unwrap();
        self.run(&format!(
            "ip link add cali{name} address ee:ee:ee:ee:ee:ee up type veth peer name eth0 netns {place}
             ip route add {address} dev cali{name} metric 1024
             ip -n {place} address add {address}/32 dev eth0
             ip -n {place} link set eth0 up
             ip -n {place} neighbor add 169.254.1.1 lladdr ee:ee:ee:ee:ee:ee dev eth0
             ip -n {place} route add default via 169.254.1.1 dev eth0 onlink
             ip netns exec {place} sysctl -qw net.ipv4.icmp_echo_ignore_all=1"
        ));
        let responder =
            tartan_kernel::netns::run_in(inside.as_fd(), || Responder::bind(pod)).unwrap().unwrap();
        std::thread::spawn(|| responder.serve());
        let annotations = json!({"cni.projectcalico.org/podIPs": format!("{address}/32")});
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}, "annotations": annotations},
            "spec": {"nodeName": NAME, "containers": [{"name": "c", "image": "none"}]},
        })
    }
}
