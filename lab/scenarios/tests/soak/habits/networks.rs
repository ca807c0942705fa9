//! Separate and internal networks, pruning, extra addresses and multicast.

use std::net::SocketAddr;

use tartan_model::Family;
use tartan_scenarios::runtime_hosts::{Engine, Host};

use super::{create_network, serve, succeeds_in};

const DENY_EGRESS: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: shut}, \
    spec: {podSelector: {matchLabels: {app: ha}}, policyTypes: [Egress]}}";

pub(super) fn networks_are_isolated(n1: &Host, n2: &Host) {
    let engine = n1.engine;
    if engine == Engine::Docker {
        let second =
            n1.attempt("docker network create -d tartan --ipam-driver tartan --subnet 10.32.0.0/12 front");
        assert!(second.code != 0 && second.stderr.contains("tartan network create"), "{second:?}");
    }
    if engine == Engine::Podman {
        let shared = n1.attempt("podman network create -d tartan --internal shared");
        assert!(shared.code != 0 && shared.stderr.contains("tartan network create"), "{shared:?}");
    }
    create_network([n1, n2], "front", "");
    create_network([n1, n2], "back", "--internal");
    serve(n2, "db", "--network back --cap-add NET_ADMIN");
    serve(n2, "outside", "-p 8080:80");
    serve(n1, "proxy", "--network front");
    serve(n1, "worker", "--network back --cap-add NET_ADMIN");
    let (db, worker) = (n2.addresses("db"), n1.addresses("worker"));
    for address in &db {
        n1.assert_reaches(Some("worker"), SocketAddr::new(*address, 80), "page");
        assert_eq!(n1.page(Some("proxy"), SocketAddr::new(*address, 80)), None);
    }
    assert!(succeeds_in(n1, &["back"], "wget -qO- http://db; ! nslookup -type=a outside.example"));
    assert!(succeeds_in(n1, &["front"], "! nslookup db.tartan"));
    let both = "wget -qO- http://db; wget -qO- http://proxy; nslookup -type=a outside.example";
    assert!(succeeds_in(n1, &["back", "front"], both) && succeeds_in(n1, &["front", "back"], both));

    let outside = SocketAddr::new(n2.address(Family::Ipv4), 8080);
    n1.assert_reaches(Some("proxy"), outside, "page");
    // The container must stay confined even if it adds a default route.
    n1.run(&format!(
        "{engine} exec worker sh -c 'set -- $(ip route get {}); ip route add default via $3'",
        db[0]
    ));
    assert_eq!(n1.page(Some("worker"), outside), None);
    n1.run("cd /root; echo page >index.html; nohup timeout 30 busybox httpd -f -p 9998 >httpd.log 2>&1 &");
    let host_service = "169.254.1.53:9998".parse().unwrap();
    n1.assert_reaches(Some("proxy"), host_service, "page");
    assert_eq!(n1.page(Some("worker"), host_service), None, "only DNS is open at this address");
    assert!(n1.run("tartan denied").contains("worker"));
    let explained = n1.attempt(&format!("tartan explain {} {outside}", worker[0]));
    assert!(explained.code == 1 && explained.stdout.contains("internal"), "{explained:?}");
}

pub(super) fn the_network_returns_after_a_prune(n1: &Host, _: &Host) {
    assert!(n1.run("docker network prune -f").contains("tartan"));
    n1.wait_for("docker run --rm --network tartan bb true");
}

pub(super) fn extra_addresses_are_usable(n1: &Host, n2: &Host) {
    let (engine, extra) = (n1.engine, "extra-addresses=10.40.0.10+10.8.0.0/24+fd00:32:0:40::10");
    let network = match engine {
        Engine::Docker => format!("name=tartan,driver-opt={extra}"),
        Engine::Podman => format!("tartan:{extra}"),
    };
    serve(n2, "ha", &format!("--network {network} -l app=ha --cap-add NET_ADMIN"));
    n1.start("client", "--cap-add NET_ADMIN");
    let own = n2.addresses("ha")[0];
    for address in ["10.40.0.10/12", "10.40.0.11/12", "10.8.0.5/32", "fd00:32:0:40::10/56"] {
        n2.run(&format!("{engine} exec ha ip address add {address} dev eth0"));
    }
    n1.run(&format!("{engine} exec client ip route add 10.8.0.0/24 via {own}"));
    let at = |address: &str| SocketAddr::new(address.parse().unwrap(), 80);
    for address in ["10.40.0.10", "10.8.0.5", "fd00:32:0:40::10"] {
        n1.assert_reaches(Some("client"), at(address), "page");
    }
    assert_eq!(n1.page(Some("client"), at("10.40.0.11")), None, "the option does not name this address");

    n1.run(&format!("echo '{DENY_EGRESS}' | tartan apply --wait -f -"));
    assert_eq!(n1.page(Some("client"), at("10.40.0.10")), None);
    n2.run("tartan status -o json | grep ExtraAddressesBlocked");
    n1.run(&format!("echo '{}' | tartan apply --wait -f -", DENY_EGRESS.replace("Egress", "Ingress")));
    for address in ["10.40.0.10", "10.8.0.5"] {
        assert_eq!(n1.page(Some("client"), at(address)), None, "ingress policies apply to {address}");
    }
    n1.run("tartan delete --yes netpol shut");
    n1.assert_reaches(Some("client"), at("10.40.0.10"), "page");
}

pub(super) fn multicast_enters_the_segment(n1: &Host, _: &Host) {
    n1.run(&format!("{} network create media", n1.engine));
    for networks in [["media", "tartan"], ["tartan", "media"]] {
        assert!(succeeds_in(
            n1,
            &networks,
            "ip route get 239.1.2.3 | busybox grep -E \"src 10.(3[2-9]|4[0-7])\\.\""
        ));
    }
}
