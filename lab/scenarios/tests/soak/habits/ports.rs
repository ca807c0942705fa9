//! Published ports.

use std::net::SocketAddr;

use tartan_model::Family;
use tartan_scenarios::runtime_hosts::Host;

use super::{SERVER, create_network, serve, succeeds_in};

pub(super) fn port_53_is_free(n1: &Host, n2: &Host) {
    n2.start("web", "");
    n1.wait_for("busybox nslookup web.tartan");
    for network in ["", "--network tartan"] {
        serve(n1, "dns", &format!("{network} -p 53:53/udp -p 53:80"));
        n2.assert_reaches(None, SocketAddr::new(n1.address(Family::Ipv4), 53), "page");
        assert!(
            succeeds_in(n1, &["tartan"], "wget -qO- http://web"),
            "the container does not get Tartan's queries"
        );
        n1.run(&format!("{} rm -f dns", n1.engine));
    }
}

pub(super) fn a_port_in_use_is_refused(n1: &Host, _: &Host) {
    let is_refused = |options: &str| {
        let run = n1.attempt(&format!("docker run -d --name second {options} {SERVER}"));
        n1.run("docker rm -f second");
        run.code != 0 && ["in use", "already"].iter().any(|words| run.stderr.contains(words))
    };
    n1.run("cd /root; nohup timeout 60 busybox httpd -f -p 9999 >httpd.log 2>&1 &");
    n1.wait_for("ss -ltn | grep :9999");
    assert!(is_refused("--network tartan -p 9999:80"));
    for (first, second) in
        [("", "--network tartan"), ("--network tartan", ""), ("--network tartan", "--network tartan")]
    {
        serve(n1, "first", &format!("{first} -p 8081:80"));
        assert!(is_refused(&format!("{second} -p 8081:80")), "{first:?}, then {second:?}");
        n1.assert_reaches(None, "127.0.0.1:8081".parse().unwrap(), "page");
        n1.run("docker rm -f first");
    }
}

pub(super) fn ports_follow_the_gateway(n1: &Host, n2: &Host) {
    create_network([n1, n2], "blue", "");
    n1.run("docker network create app; docker network create wiki");
    let assert_open = |step: &str| {
        for (client, server) in [(n2, n1.address(Family::Ipv4)), (n1, [127, 0, 0, 1].into())] {
            let page = client.page(None, SocketAddr::new(server, 7200));
            assert_eq!(page.as_deref(), Some("page"), "{step}, at {server}\n{}", n1.logs());
        }
    };
    let pairs =
        [("tartan", "app"), ("tartan", "wiki"), ("tartan", "blue"), ("blue", "app"), ("blue", "wiki")];
    for (first, second) in pairs.into_iter().flat_map(|(one, other)| [(one, other), (other, one)]) {
        n1.run(&format!("docker create --name web --network {first} -p 7200:80 {SERVER}"));
        n1.run(&format!("docker network connect {second} web; docker start web"));
        n1.addresses("web");
        assert_open(&format!("started in {first} and {second}"));
        for (verb, network) in [("disconnect", first), ("connect", first), ("disconnect", second)] {
            n1.run(&format!("docker network {verb} {network} web"));
            assert_open(&format!("{first} and {second}, after {verb} {network}"));
        }
        n1.run("docker rm -f web");
    }
    if n1.run("docker network connect --help").contains("--gw-priority") {
        // The bridge becomes the gateway for IPv4, and Tartan's network for IPv6.
        for networks in
            ["--network tartan --network name=app,gw-priority=1", "--network name=app,gw-priority=1"]
        {
            serve(n1, "web", &format!("{networks} -p 7200:80"));
            n1.attempt("docker network connect tartan web");
            assert_open(networks);
            n2.assert_reaches(None, SocketAddr::new(n1.address(Family::Ipv6), 7200), "page");
            n1.run("docker network disconnect app web");
            assert_open(&format!("{networks}, after disconnect app"));
            n1.run("docker rm -f web");
        }
    }
}
