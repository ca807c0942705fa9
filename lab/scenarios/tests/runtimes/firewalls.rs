//! Compares Tartan with Docker's bridge behind real firewalls: a client that cannot reach Docker's published port must not reach
//! Tartan's ports or Services.

use tartan_scenarios::installed_hosts::{CLIENT, Hosts};
use tartan_scenarios::runtime_hosts::Engine;
use tartan_vm::Release;

const FUNCTIONS: &str = include_str!("firewalls.sh");
/// The functions that set up a firewall. Without `TARTAN_FIREWALLS`, which is `all` or some names, only the first is tested.
const FIREWALLS: [&str; 12] = [
    "ufw_new_connections",
    "ufw_routes",
    "one_source",
    "original_port",
    "shared_chain",
    "block_list",
    "fail2ban_iptables",
    "fail2ban_nftables",
    "firewalld_direct",
    "firewalld_strict",
    "nftables",
    "before_nat",
];
/// The last byte of the addresses of the client that the firewalls admit, and of the one that they block.
const FRIEND: u8 = 8;
const STRANGER: u8 = 9;
const ADD_IPV6: &str = "ip address add 2001:db8::$(hostname | tr -d n)/64 dev eth0 nodad";
const DOCKER_WITH_IPV6: &str =
    r#"{"ipv6": true, "fixed-cidr-v6": "fd00:17::/64", "ip6tables": true, "experimental": true}"#;

#[test]
fn a_client_that_cannot_reach_dockers_ports_cannot_reach_tartans() {
    let Some(mut hosts) = Hosts::prepare(Release::TrixieServer, Engine::Docker) else { return };
    start_servers(&mut hosts);
    wait_until_open(&mut hosts, STRANGER);
    rules_that_do_not_apply_are_reported(&mut hosts);
    let chosen = std::env::var("TARTAN_FIREWALLS").unwrap_or(FIREWALLS[0].into());
    hosts.run("n1", "cp -a /etc/ufw /etc/firewalld /root");
    for (index, firewall) in
        FIREWALLS.into_iter().filter(|name| chosen == "all" || chosen.contains(name)).enumerate()
    {
        if index > 0 {
            reboot(&mut hosts, "rm -r /etc/ufw /etc/firewalld; cp -a ufw firewalld /etc");
            wait_until_open(&mut hosts, STRANGER);
        }
        let set_up = format!("{FUNCTIONS}\n{firewall}");
        let reload = format!("{FUNCTIONS}\n$(command -v {firewall}_reload || echo {firewall})");
        // Docker notices firewalld only when it starts.
        let restart = if firewall.starts_with("firewalld") { "systemctl restart docker" } else { "" };
        hosts.run("n1", &format!("{set_up}\n{restart}"));
        compare(&mut hosts, firewall, "after Tartan");
        reboot(&mut hosts, &set_up);
        compare(&mut hosts, firewall, "before Tartan");
        hosts.run("n1", &reload);
        compare(&mut hosts, firewall, "after a reload");
        hosts.run("n1", "systemctl restart docker");
        compare(&mut hosts, firewall, "after a restart of Docker");
    }
}

fn start_servers(hosts: &mut Hosts) {
    for client in [FRIEND, STRANGER] {
        hosts.run(CLIENT, &format!("ip address add 192.0.2.{client}/24 dev br0"));
        hosts.run(CLIENT, &format!("ip address add 2001:db8::{client}/64 dev br0 nodad"));
    }
    for name in ["n1", "n2"] {
        hosts.run(name, &format!("{ADD_IPV6}; echo '{DOCKER_WITH_IPV6}' >/etc/docker/daemon.json"));
    }
    hosts.form_mesh("--pool 10.32.0.0/12 --pool fd00:32::/56", &["n2"]);
    for (name, range) in [("four", "192.0.2.224/28"), ("six", "2001:db8::220/124")] {
        hosts.run("n1", &crate::apply(&crate::load_balancer_pool(name, range)));
    }
    let service =
        |name, ports| format!("--network tartan -l tartan.dev/service={name} -l tartan.dev/ports={ports}");
    let floating = service("floating", "192.0.2.225:9004:80,[2001:db8::225]:9004:80");
    for (host, options) in [
        ("n1", "-p 9000:80".into()),
        ("n1", format!("--name web -p 9001:80 {}", service("near", "9002:80"))),
        ("n2", service("far", "9003:80")),
        ("n1", format!("{floating} -l tartan.dev/keep-client-address=true")),
    ] {
        hosts.run(host, &crate::server(&format!("--restart always {options}")));
    }
}

fn rules_that_do_not_apply_are_reported(hosts: &mut Hosts) {
    for rule in ["-i eth0 -o docker0", "-d 172.17.0.0/16"] {
        hosts.run("n1", &format!("iptables -I DOCKER-USER {rule} -j DROP"));
        hosts.wait_for(
            "n1",
            "tartan check 2>&1 | tr -s ' \n' ' ' | grep 'bridge or subnet.*rule 1 in chain DOCKER-USER'",
        );
        hosts.run("n1", "iptables -F DOCKER-USER");
        hosts.wait_for("n1", "! tartan status -o json | grep HostRule");
    }
    hosts.run("n1", "nft list ruleset >/etc/nftables.conf");
    for command in ["status", "check"] {
        hosts.wait_for("n1", &format!("tartan {command} 2>&1 | grep 'nftables.conf has a copy'"));
    }
    hosts.run("n1", "rm /etc/nftables.conf");
    hosts.run("n1", "iptables -A DOCKER-USER -i eth0 -j DROP");
    hosts.wait_for(
        "n1",
        "tartan explain 192.0.2.9 192.0.2.1:9001 | tr -s ' \n' ' ' | grep 'rule 1 in chain DOCKER-USER'",
    );
    hosts.run("n1", "iptables -F DOCKER-USER");
}

fn reboot(hosts: &mut Hosts, early: &str) {
    let disk = hosts.cut_power("n1");
    hosts.boot(&disk, &format!("{ADD_IPV6}\n{early}"));
}

#[track_caller]
fn wait_until_open(hosts: &mut Hosts, client: u8) {
    hosts
        .wait_for(CLIENT, &format!("{FUNCTIONS}\nopen_targets {client} | tee open; [ $(wc -l <open) = 10 ]"));
}

fn compare(hosts: &mut Hosts, firewall: &str, moment: &str) {
    println!("{firewall}, {moment}");
    // Ports that are not served yet would prove nothing. The strict firewall admits no client that could test them.
    if firewall == "firewalld_strict" {
        hosts.wait_for(
            "n1",
            "tartan status; tartan endpoints | grep 9001; [ $(tartan services | grep -c 1/1) = 3 ]",
        );
    } else {
        wait_until_open(hosts, FRIEND);
    }
    let open = hosts.run(CLIENT, &format!("{FUNCTIONS}\nopen_targets {STRANGER}"));
    assert!(!open.contains("9000"), "{firewall}, {moment}: even Docker's port is open:\n{open}");
    assert_eq!(open, "", "{firewall}, {moment}:\n{}", hosts.run("n1", "iptables -S; ip6tables -S"));
}
