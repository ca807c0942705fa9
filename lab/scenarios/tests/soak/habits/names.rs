//! Checks of DNS names for containers across hosts.

use std::time::{Duration, Instant};

use tartan_scenarios::runtime_hosts::{Engine, Host};

use super::{serve, succeeds_in};

pub(super) fn one_name_has_all_replicas(n1: &Host, n2: &Host) {
    n1.start("api1", "--network-alias api --network-alias api.example.org");
    n2.start("api2", "--network-alias api");
    let (far, near) = (n1.addresses("api1"), n2.addresses("api2"));
    n2.assert_finds("api2", "api.all.tartan", &[far.clone(), near].concat());
    n2.assert_finds("api2", "api1.tartan", &far);
    assert!(succeeds_in(n2, &["tartan"], "wget -qO- http://api1; wget -qO- http://api.example.org"));
    for address in &far {
        n2.wait_for(&format!("{} exec api2 nslookup {address} | grep 'name = api1.tartan'", n2.engine));
    }
    // podman replaces the host's search domains with those of the container's networks.
    assert!(
        n2.engine == Engine::Podman
            || succeeds_in(n2, &["tartan"], "busybox grep corp.example /etc/resolv.conf")
    );
    // With podman, no packet passes until the agent has the container's labels, so the first query may be lost.
    let missing = "nslookup api1.tartan; timeout 2 nslookup missing.tartan | busybox grep NXDOMAIN";
    assert!(succeeds_in(n2, &["tartan"], missing));
    // The names also resolve on the host, and in a container with another DNS server. Neither is configured to query the agent.
    n1.wait_for("busybox wget -qO- http://api2.tartan");
    assert!(succeeds_in(n1, &["tartan --dns 192.0.2.2"], "wget -qO- http://api2.tartan"));
    let denied = n2.ask("endpoints");
    assert!(
        !denied.to_string().contains("arp"),
        "starting a container must not count as ARP spoofing: {denied}"
    );
}

pub(super) fn names_resolve_in_several_networks(n1: &Host, n2: &Host) {
    n2.start("web", "");
    // Runtimes order networks by name.
    for own in ["own", "zone"] {
        n1.run(&format!("{} network create {own}", n1.engine));
        serve(n1, &format!("db-{own}"), &format!("--network {own}"));
        n1.wait_for("busybox nslookup web.tartan");
        let script =
            format!("wget -qO- http://db-{own}; wget -qO- http://web; nslookup -type=a outside.example");
        for _ in 0..3 {
            assert!(succeeds_in(n1, &[own, "tartan"], &script));
            assert!(succeeds_in(n1, &["tartan", own], &script));
        }
        assert!(
            !succeeds_in(n1, &[own], "nslookup -type=a web."),
            "Tartan's short names must not resolve in other networks"
        );
    }
}

pub(super) fn outside_names_resolve_without_the_agent(n1: &Host, _: &Host) {
    let engine = n1.engine;
    n1.run(&format!("{engine} network create plain"));
    serve(n1, "default", "");
    serve(n1, "plain", "--network plain");
    n1.start("member", "");
    n1.end_agent("KILL");
    for container in ["default", "plain", "member"] {
        // Run many lookups, because the kernel rate-limits ICMP errors after the first few.
        let lookups = "for i in $(busybox seq 20); do timeout 1 nslookup -type=a outside.example; done";
        n1.run(&format!("{engine} exec {container} sh -ec '{lookups}'"));
    }
    n1.start_agent();
    n1.assert_finds("member", "member.all.tartan", &n1.addresses("member"));
}

pub(super) fn a_firewall_is_reported(n1: &Host, _: &Host) {
    assert_eq!(n1.engine, Engine::Docker);
    n1.start("client", "");
    let lookup = "docker exec client timeout 1 nslookup client.all.tartan || true";
    n1.run("iptables -I INPUT -p udp --dport 53 -j DROP");
    n1.wait_for(&format!("{lookup}; tartan status -o json | grep NamesBlocked"));
    n1.run("iptables -I INPUT -d 169.254.1.53 -p udp --dport 53 -j ACCEPT");
    n1.wait_for(&format!("{lookup}; ! tartan status -o json | grep NamesBlocked"));
    n1.run("iptables -F INPUT");
}

pub(super) fn a_dead_host_has_no_names(n1: &Host, n2: &Host) {
    n1.start("api1", "--network-alias api");
    n2.start("api2", "--network-alias api");
    let (far, near) = (n1.addresses("api1"), n2.addresses("api2"));
    n2.assert_finds("api2", "api.all.tartan", &[far.clone(), near.clone()].concat());
    n1.run("ip link set eth0 down");
    let start = Instant::now();
    let lookup = |name: &str| format!("{} exec api2 nslookup {name}", n2.engine);
    n2.wait_for(&format!("! {} | grep -F {}", lookup("api.all.tartan"), far[0]));
    println!("the dead host's replica is gone after {:.0?}", start.elapsed());
    n2.assert_finds("api2", "api.all.tartan", &near);
    n2.wait_within(Duration::from_secs(55), &format!("{} | grep NXDOMAIN", lookup("api1.tartan")));
    n1.run("ip link set eth0 up; ip address add 2001:db8::1/64 dev eth0 nodad");
    n2.assert_finds("api2", "api1.tartan", &far);
}
