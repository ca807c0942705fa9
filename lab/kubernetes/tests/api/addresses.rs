//! Tests of how pods get their addresses, and of what happens when an address is reused.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, run};
use tartan_model::Cidr;
use tartan_scenarios::fill::{Fill, ONE_BLOCK};
use tartan_scenarios::{Lab, programs, wait_until};

use crate::stage::{SYNC_TIMEOUT, answers, netns, on_newest, wait_until_full};

fn list(agents: &Agents, kind: &str) -> Vec<Value> {
    let list = run(&mut agents.control().kubectl(&["get", kind, "--output=json"])).unwrap();
    let list: Value = serde_json::from_str(&list).unwrap();
    list["items"].as_array().unwrap().clone()
}

#[test]
fn pods_get_addresses_from_their_nodes_pod_cidrs() {
    let ranges: [&[&str]; 2] =
        [&["10.244.1.0/24", "fd00:10:244:1::/64"], &["10.244.2.0/24", "fd00:10:244:2::/64"]];
    on_newest("ranges", &ranges, &[], |agents| {
        for (number, ranges) in (1..).zip(ranges) {
            let pod = agents.add_pod(&format!("n{number}"), &format!("p{number}"), &[]).unwrap();
            assert_eq!(pod.addresses.len(), 2);
            for (address, range) in pod.addresses.iter().zip(ranges) {
                assert!(range.parse::<Cidr>().unwrap().contains(*address), "{address} is not in {range}");
            }
        }
        wait_until_full(agents);
        assert_eq!(list(agents, "addressblocks"), Vec::<Value>::new());
    });
}

#[test]
fn nodes_without_ranges_claim_blocks() {
    on_newest("blocks", &[&[], &[]], &[], |agents| {
        agents.add_pod("n1", "p1", &[]).unwrap();
        agents.add_pod("n2", "p2", &[]).unwrap();
        wait_until_full(agents);
        let blocks = list(agents, "addressblocks");
        let of = |key: &str| -> BTreeSet<&str> {
            blocks.iter().map(|block| block["spec"][key].as_str().unwrap()).collect()
        };
        assert_eq!((of("nodeName"), of("cidr").len()), (BTreeSet::from(["n1", "n2"]), blocks.len()));
    });
}

#[test]
fn three_nodes_fill_one_block() {
    on_newest("fill", &[&[], &[], &[]], &["preset=calico", ONE_BLOCK], |agents| {
        let (lab, programs) = (Lab::borrowed(&agents.name().to_string()), programs());
        let nodes = ["n1", "n2", "n3"].map(|node| (node, programs.as_path()));
        let add = |node: &str, pod: &str| agents.add_pod(node, pod, &[]).is_ok();
        let kills = Fill { lab: &lab, nodes: &nodes, add: &add }.check(0);
        println!("{kills} agents were killed");
    });
}

/// A finished pod keeps its address in the API even after another pod gets it. The new pod must not inherit the old pod's
/// access.
#[test]
fn reused_address_does_not_inherit_access() {
    on_newest("reuse", &[&["10.244.1.0/24"], &["10.244.2.0/29"]], &[], |agents| {
        let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        let job = agents.add_pod("n2", "job", &[("app", "friend")]).unwrap().addresses[0];
        agents
            .write(&[json!({
                "apiVersion": "networking.k8s.io/v1",
                "kind": "NetworkPolicy",
                "metadata": {"name": "to-web", "namespace": "default"},
                "spec": {
                    "podSelector": {"matchLabels": {"app": "web"}},
                    "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "friend"}}}]}],
                },
            })])
            .unwrap();
        agents.add_pod("n2", "other", &[("app", "foe")]).unwrap();
        wait_until("the policy is enforced", SYNC_TIMEOUT, || {
            answers(&netns(agents, "job"), web) && !answers(&netns(agents, "other"), web)
        });
        agents.end_pod("other").unwrap();
        let status =
            json!({"status": {"phase": "Succeeded", "podIP": job, "podIPs": [{"ip": job}]}}).to_string();
        let patch = ["patch", "pod", "job", "--subresource=status", "--type=merge", "--patch", &status];
        run(&mut agents.control().kubectl(&patch)).unwrap();
        agents.end_pod("job").unwrap();
        // The node's range has only eight addresses, so the job's address is soon reused.
        let heir = (0..8).find_map(|number| {
            let name = format!("foe{number}");
            let pod = agents.add_pod("n2", &name, &[("app", "foe")]).unwrap();
            if pod.addresses == [job] {
                return Some(name);
            }
            agents.end_pod(&name).unwrap();
            None
        });
        let heir = heir.expect("a new pod reuses the address");
        for _ in 0..20 {
            assert!(!answers(&netns(agents, &heir), web), "{heir} inherited the access of the finished job");
        }
    });
}
