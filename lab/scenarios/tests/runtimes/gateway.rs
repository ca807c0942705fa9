//! An egress gateway for the containers of three Docker hosts.

use tartan_scenarios::gateways::gateway;
use tartan_scenarios::installed_hosts::{CLIENT, Hosts};
use tartan_scenarios::runtime_hosts::Engine;
use tartan_vm::Release;

use crate::apply;

const ADDRESS: &str = "192.0.2.100";
/// Starts a web server that answers with the client's address, and counts the packets to its port 81 by source.
const SERVER: &str = r#"mkdir -p /www/cgi-bin
printf '#!/bin/sh\necho; echo $REMOTE_ADDR\n' >/www/cgi-bin/who
chmod +x /www/cgi-bin/who
busybox httpd -h /www -p 192.0.2.254:80 >/dev/null 2>&1
nft 'table ip seen { set sources { type ipv4_addr; flags dynamic; }; chain input {
  type filter hook input priority 0; tcp dport 81 add @sources { ip saddr }; }; }'"#;

fn has_source(container: &str, address: &str) -> String {
    format!("docker exec {container} timeout 1 wget -qO- http://192.0.2.254/cgi-bin/who | grep -Fx {address}")
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn containers_keep_their_address_when_the_gateway_loses_power() {
    let Some(mut hosts) = Hosts::prepare(Release::Trixie, Engine::Docker) else { return };
    hosts.form_mesh("", &["n2", "n3"]);
    hosts.run(CLIENT, SERVER);
    hosts.run("n1", &apply(&gateway("app == 'pay'", &["n1", "n2"], &[ADDRESS]).to_string()));
    let run = "docker run -d --restart always --stop-timeout 0 --network tartan";
    let knock = "while true; do nc -w 1 192.0.2.254 81; sleep 0.1; done";
    for host in ["n1", "n2", "n3"] {
        hosts.run(host, &format!("{run} --name pay -l app=pay busybox sh -c '{knock}'"));
        hosts.wait_for(host, &has_source("pay", ADDRESS));
    }
    hosts.run("n3", &format!("{run} --name other busybox sleep 9999"));
    hosts.wait_for("n3", &has_source("other", "192.0.2.3"));

    let active = if hosts.run("n3", "tartan get egressgateways").contains(" n1 ") { "n1" } else { "n2" };
    let disk = hosts.cut_power(active);
    hosts.wait_for("n3", &has_source("pay", ADDRESS));
    hosts.boot(&disk, "");
    hosts.wait_for(active, &has_source("pay", ADDRESS));
    let seen = hosts.run(CLIENT, "nft list set ip seen sources");
    assert!(seen.contains(&format!("elements = {{ {ADDRESS} }}")), "{seen}");
}
