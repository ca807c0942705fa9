//! Tests of an agent beside a node that still runs Calico.

mod node;

use std::time::Duration;

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, run};
use tartan_model::Cidr;
use tartan_objects::apiserver::IpamBlock;
use tartan_scenarios::{Lab, wait_until};

use crate::answers::only_from;
use crate::calico_kinds;
use crate::stage::{SYNC_TIMEOUT, answers, netns, on_newest};
use node::CalicoNode;

const SETTINGS: [&str; 4] = ["preset=calico", "ignorePodCIDRs=true", "vxlan.vni=4096", "vxlan.port=4789"];
/// How long `status` may take to report that the previous network is unreachable.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates Calico's CRDs and default objects.
pub(crate) fn create_defaults(agents: &Agents, vxlan_mode: &str) {
    agents.write(&calico_kinds::definitions()).unwrap();
    run(&mut agents.control().kubectl(&["wait", "--for=condition=Established", "crd", "--all"])).unwrap();
    agents.write(&calico_kinds::default_objects(vxlan_mode)).unwrap();
}

#[test]
fn an_agent_shares_a_vxlan_pool_with_calico() {
    on_newest(
        "calico-vxlan",
        &[&["10.244.1.0/24"]],
        &[&SETTINGS[..], &["paths=[vxlan]"]].concat(),
        |agents| {
            create_defaults(agents, "Always");
            let calico = CalicoNode::start(agents, true);
            wait_until("Calico routes the agent's block", SYNC_TIMEOUT, || {
                calico.follow_blocks();
                calico.run("ip route").contains("vxlan.calico")
            });
            check_shared_network(agents, &calico, 0);
        },
    );
}

#[test]
fn an_agent_joins_the_bgp_mesh_of_calico() {
    on_newest("calico-bgp", &[&["10.244.1.0/24"]], &SETTINGS, |agents| {
        create_defaults(agents, "Never");
        let calico = CalicoNode::start(agents, false);
        calico.start_bird();
        wait_until("a starting BIRD routes the agent's block", SYNC_TIMEOUT, || {
            calico.run("ip route").contains("proto bird")
        });
        check_shared_network(agents, &calico, 1);
    });
}

/// Checks traffic, policies and health between the agent and the Calico node.
fn check_shared_network(agents: &Agents, calico: &CalicoNode<'_>, bgp_sessions: usize) {
    let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
    let verdicts = || calico.pods().map(|(pod, _)| answers(&pod, web));
    wait_until("Calico's pods reach Tartan's", SYNC_TIMEOUT, || verdicts() == [true, true]);
    assert!(calico.pods().iter().all(|(_, address)| answers(&netns(agents, "web"), *address)));
    agents.write(&[only_from("friend")]).unwrap();
    wait_until("the policy matches Calico's pods", SYNC_TIMEOUT, || verdicts() == [true, false]);

    let block = Cidr::containing(web, 26).unwrap();
    check_repairs(agents, block);

    let lab = Lab::borrowed(&agents.name().to_string());
    let ask = |words: &[&str]| lab.verb("n1", &[words, &["-o", "json"]].concat()).json();
    wait_until("probes reach the Calico node", SYNC_TIMEOUT, || ask(&["peers"])[0]["health"] == "works");
    let status = ask(&["status"]);
    assert!(
        status["state"] == "healthy" && !status["conditions"].to_string().contains("Calico"),
        "{status:#}"
    );
    assert_eq!(ask(&["bgp", "peers"]).as_array().unwrap().len(), bgp_sessions);

    calico.run(&format!("ip route replace blackhole {block}"));
    wait_until("status reports that Calico has lost its route", REPORT_TIMEOUT, || {
        let status = ask(&["status"]);
        status["state"] != "healthy" && status["conditions"].to_string().contains("n2")
    });

    let host = calico_kinds::object("HostEndpoint", "n2", &json!({"node": "n2", "interfaceName": "*"}));
    agents.write(&[host]).unwrap();
    wait_until("a node whose host policy drops probes is not blamed", SYNC_TIMEOUT, || {
        let status = ask(&["status"]);
        status["state"] == "healthy" && status["warnings"].to_string().contains("not probed")
    });
}

/// Damages the mirror of a block in several ways, and waits for each repair.
fn check_repairs(agents: &Agents, block: Cidr) {
    let kubectl = |words: &[&str]| run(&mut agents.control().kubectl(words));
    let mirror = format!("ipamblock/{}", IpamBlock::name(block));
    let affinity = format!("blockaffinity/{}", IpamBlock::affinity_name("n1", block));
    let patch = |spec: Value| {
        kubectl(&["patch", &mirror, "--type=merge", "--patch", &json!({"spec": spec}).to_string()]).unwrap()
    };
    let is_intact = || {
        let Ok(text) = kubectl(&["get", &mirror, "--output=json"]) else { return false };
        let found: IpamBlock = serde_json::from_str(&text).unwrap();
        found.is_full()
            && found.is_mirror()
            && found.node() == Some("n1")
            && kubectl(&["get", &affinity]).is_ok()
    };
    assert!(is_intact());

    // This is the effect of `calicoctl ipam release`.
    patch(json!({"allocations": vec![(); 64], "unallocated": Vec::from_iter(0..64), "attributes": []}));
    wait_until("the mirror is full again", SYNC_TIMEOUT, is_intact);

    let lab = Lab::borrowed(&agents.name().to_string());
    let is_lost = || {
        lab.verb("n1", &["status", "-o", "json"]).json()["conditions"].to_string().contains("BlockTakenOver")
    };
    patch(json!({"affinity": "host:n2", "attributes": [{"handle_id": "pod"}]}));
    wait_until("status reports that Calico has taken the block", SYNC_TIMEOUT, is_lost);

    // The first round deletes Calico's block, and the second one the mirror.
    for _ in 0..2 {
        kubectl(&["delete", "--wait=false", &affinity, &mirror]).unwrap();
        wait_until("the mirror exists again", SYNC_TIMEOUT, || is_intact() && !is_lost());
    }
}
