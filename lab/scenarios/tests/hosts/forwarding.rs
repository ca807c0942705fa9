//! Tests hosts on which the agent, and not Docker, has enabled IP forwarding.

use std::process::Command;

use nix::sys::signal::Signal;
use tartan_scenarios::{Container, Lab, Place, programs, run_command, wait_until};
use tempfile::TempDir;

use crate::{OUTSIDE, WAIT_TIMEOUT, assert_reached, sh};

const DOCKER_CHAINS: &str = "iptables-nft -N DOCKER-USER; iptables-nft -I FORWARD -j DOCKER-USER";
const DOCKER_BRIDGE: &str = "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0";

/// Returns a directory with a `start` script. It runs an agent that sees `settings` in `/etc/docker/daemon.json`.
fn with_docker_settings(settings: &str) -> TempDir {
    let folder = tempfile::tempdir_in(programs()).unwrap();
    // A child process writes the script, because executing a file fails (ETXTBSY) while this process or a fork has it open for
    // writing.
    let script = r#"mkdir -p etc/docker; echo "$0" >etc/docker/daemon.json
        cat >start <<END
#!/bin/sh
exec unshare --mount --propagation slave sh -ec \
  'mount -t overlay overlay -o lowerdir=$PWD/etc:/etc /etc; exec $1/tartand "\$@"' - "\$@"
END
        chmod +x start"#;
    run_command(
        Command::new("sh").args(["-ec", script, settings]).arg(programs()).current_dir(folder.path()),
    )
    .ok();
    folder
}

#[test]
fn forward_policy_becomes_drop_unless_dockers_settings_decline_it() {
    let lab = Lab::up("t-no-drop", &["--nodes", "2", "--pods", "0"]);
    for (node, settings, policy) in
        [("n1", "{}", "DROP"), ("n2", r#"{"ip-forward-no-drop": true}"#, "ACCEPT")]
    {
        let folder = with_docker_settings(settings);
        lab.end_agent(node, Signal::SIGTERM);
        sh(&lab, node, "sysctl -qw net.ipv4.ip_forward=0");
        lab.start_agent_by(&folder.path().join("start"), node);
        lab.wait_until_healthy(&[node]);
        sh(&lab, node, &format!("{DOCKER_CHAINS}; {DOCKER_BRIDGE}"));
        let record = lab.file(node, "forwarding");
        wait_until("the agent has decided about the policy", WAIT_TIMEOUT, || {
            !std::fs::read_to_string(&record).unwrap().contains("ip_forward")
        });
        let rules = sh(&lab, node, "iptables-nft -S FORWARD");
        assert!(rules.contains(&format!("-P FORWARD {policy}")), "{settings}: {rules}");
    }
}

/// Returns a lab whose agent has enabled forwarding.
fn without_forwarding(name: &str) -> Lab {
    let lab = Lab::up(name, &["--nodes", "1", "--pods", "1"]);
    lab.end_agent("n1", Signal::SIGTERM);
    sh(&lab, "n1", "sysctl -qw net.ipv4.ip_forward=0");
    lab.start_healthy("n1");
    lab
}

/// Connects a new namespace to `n1`, with the subnet 172.NUMBER.0.0/16. `attach` sets up the node's end, the link `side`.
fn machine(lab: &Lab, number: usize, attach: &str) -> (Container, Place) {
    let machine = Container::make(lab, "n1", number);
    let netns = machine.netns();
    sh(lab, "n1", &format!("ip link add side{number} up type veth peer name eth0 netns {}", netns.display()));
    sh(lab, "n1", &attach.replace("side", &format!("side{number}")));
    machine.ip(&format!("address add 172.{number}.0.2/16 dev eth0"));
    machine.ip("link set eth0 up");
    machine.ip(&format!("route add default via 172.{number}.0.1"));
    sh(lab, "wire", &format!("ip route add 172.{number}.0.0/16 via 172.30.0.1"));
    (machine, Place { netns, address: format!("172.{number}.0.2").parse().unwrap() })
}

fn outside(lab: &Lab) -> Place {
    Place { netns: lab.netns("outside"), address: OUTSIDE.parse().unwrap() }
}

#[test]
fn the_host_routes_between_its_interfaces_only_once_another_program_enables_forwarding() {
    let lab = without_forwarding("t-router");
    let (_machine, behind) = machine(&lab, 18, "ip address add 172.18.0.1/16 dev side");
    let outside = outside(&lab);
    assert_reached(&lab, "p1", OUTSIDE);
    assert_reached(&lab, "p1", "172.18.0.2");
    assert!(!outside.reaches(&behind, 7000) && !behind.reaches(&outside, 7000));
    lab.end_agent("n1", Signal::SIGKILL);
    lab.start_healthy("n1");
    assert!(!outside.reaches(&behind, 7000));
    let host_only = "ip link add lab0 up type bridge; ip address add 172.20.0.1/16 dev lab0; ip link set side master lab0";
    let (_private, private) = machine(&lab, 20, host_only);
    wait_until("the bridge is up", WAIT_TIMEOUT, || Place::pod(&lab, "p1").reaches(&private, 7000));
    assert!(!outside.reaches(&private, 7000) && !private.reaches(&outside, 7000));
    let (_guest, guest) = machine(&lab, 19, "ip address add 172.19.0.1/16 dev side");
    sh(&lab, "n1", "ip link set side19 down; ip link set side19 name veth19 up");
    wait_until("a guest of the plugin ptp has egress", WAIT_TIMEOUT, || guest.reaches(&outside, 7000));
    sh(&lab, "n1", "sysctl -qw net.ipv4.conf.all.forwarding=1");
    wait_until("the host routes", WAIT_TIMEOUT, || outside.reaches(&behind, 7000));
}

#[test]
fn dockers_nftables_backend_decides_about_its_bridges_and_gets_no_drop_policy() {
    let lab = without_forwarding("t-docker29");
    // Saved rules are loaded before Docker starts.
    sh(&lab, "n1", DOCKER_CHAINS);
    lab.wait_until_healthy(&["n1"]);
    sh(&lab, "n1", &format!("nft add table ip docker-bridges; {DOCKER_BRIDGE}"));
    let (_container, container) = machine(&lab, 17, "ip link set side master docker0");
    let outside = outside(&lab);
    lab.wait_until_healthy(&["n1"]);
    wait_until("the bridge is up", WAIT_TIMEOUT, || container.reaches(&outside, 7000));
    assert!(outside.reaches(&container, 7000));
    assert!(sh(&lab, "n1", "iptables-nft -S FORWARD").contains("-P FORWARD ACCEPT"));
    // With iptables-legacy, Docker has no table, and expects a DROP policy that it has not set.
    sh(&lab, "n1", "iptables-nft -F; iptables-nft -X; nft delete table ip docker-bridges");
    wait_until("the bridge is closed", WAIT_TIMEOUT, || !outside.reaches(&container, 7001));
    assert!(container.reaches(&outside, 7002));
}
