//! Tests hosts on which the agent, and not Docker, has enabled IP forwarding.

use std::process::Command;

use nix::sys::signal::Signal;
use tartan_scenarios::{Lab, programs, run_command, wait_until};
use tempfile::TempDir;

use crate::{WAIT_TIMEOUT, sh, told};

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
        sh(&lab, node, "iptables-nft -N DOCKER-USER; iptables-nft -I FORWARD -j DOCKER-USER");
        let record = lab.file(node, "forwarding");
        wait_until("the agent has decided about the policy", WAIT_TIMEOUT, || {
            !std::fs::read_to_string(&record).unwrap().contains("ip_forward")
        });
        let rules = sh(&lab, node, "iptables-nft -S FORWARD");
        assert!(rules.contains(&format!("-P FORWARD {policy}")), "{settings}: {rules}");
    }
}

#[test]
fn status_warns_while_dockers_nftables_backend_leaves_forwarding_unfiltered() {
    let lab = Lab::up("t-unfiltered", &["--nodes", "1", "--pods", "0"]);
    let is_reported = || !told(&lab, "n1", "ForwardingUnfiltered").is_empty();
    let add_chain = |table: &str, policy: &str| {
        let chain = format!("chain forward {{ type filter hook forward priority 0; policy {policy}; }}");
        lab.on_node("n1", &["nft", &format!("table {table} {{ {chain}; }}")]);
    };
    lab.end_agent("n1", Signal::SIGTERM);
    sh(&lab, "n1", "sysctl -qw net.ipv4.ip_forward=0");
    lab.start_healthy("n1");
    assert!(!is_reported());
    add_chain("ip docker-bridges", "accept");
    wait_until("status warns", WAIT_TIMEOUT, is_reported);
    add_chain("inet firewall", "drop");
    wait_until("a firewall ends the warning", WAIT_TIMEOUT, || !is_reported());
}
