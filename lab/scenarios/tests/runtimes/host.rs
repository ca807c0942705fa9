//! Tests that Docker's own network isolation is unchanged while Tartan is installed, and after it is removed.

use std::net::SocketAddr;

use tartan_model::Family;
use tartan_scenarios::runtime_hosts::{Engine, Host, Site};
use tartan_vm::Release;

const SERVE: &str = "bb sh -c 'echo secret >/index.html; exec httpd -f -h /'";

#[test]
fn docker_on_debian_12_keeps_its_isolation() {
    docker_keeps_its_isolation(Release::Bookworm, "routed");
}

#[test]
fn docker_on_debian_13_keeps_its_isolation() {
    docker_keeps_its_isolation(Release::Trixie, "bridge");
}

fn docker_keeps_its_isolation(release: Release, attachment: &str) {
    let Some(site) = Site::set_up(release, Engine::Docker, attachment) else { return };
    let [n1, n2] = &site.hosts;
    internal_networks_stay_closed(n1, n2);
    containers_without_icc_stay_apart(n1);
    host_does_not_route_for_other_machines(n1, n2);

    n1.run(&format!("docker run -d --stop-timeout 1 --name plain {SERVE}"));
    let outside = SocketAddr::new(n2.address(Family::Ipv4), 8080);
    n1.assert_reaches(Some("plain"), outside, "far");
    n1.run("docker rm -f near");
    let said = n1.run("tartan uninstall --yes 2>&1");
    assert!(said.contains("forwarding stays on"), "{said}");
    n1.assert_reaches(Some("plain"), outside, "far");
}

fn at(address: &str) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), 80)
}

fn internal_networks_stay_closed(n1: &Host, n2: &Host) {
    n1.start("near", "");
    n2.start("far", "-p 8080:80");
    n1.run("docker network create --internal --subnet 172.31.9.0/24 back");
    n1.run(&format!("docker run -d --stop-timeout 1 --name vault --network back --ip 172.31.9.9 --cap-add NET_ADMIN {SERVE}"));
    // Newer Docker releases give this container no default route. Add one, because its isolation must not depend on that.
    n1.attempt("docker exec vault busybox ip route add default via 172.31.9.1");
    let far = SocketAddr::new(n2.addresses("far")[0], 80);
    n1.assert_reaches(Some("near"), far, "far");
    n1.assert_reaches(Some("vault"), at("172.31.9.9"), "secret");
    assert_eq!(n1.page(Some("near"), at("172.31.9.9")), None);
    assert_eq!(n1.page(Some("vault"), far), None);
    let is_answered = |name: &str| {
        let lookup = n1.attempt(&format!("docker exec {name} timeout 2 nslookup nobody.tartan 169.254.1.53"));
        lookup.stdout.contains("NXDOMAIN")
    };
    assert_eq!(["near", "vault"].map(is_answered), [true, false]);
    assert_eq!(n1.page(Some("vault"), SocketAddr::new(n1.addresses("near")[0], 80)), None);
}

fn containers_without_icc_stay_apart(host: &Host) {
    host.run(
        "docker network create --subnet 172.31.8.0/24 -o com.docker.network.bridge.enable_icc=false apart",
    );
    for last in [2, 3] {
        host.run(&format!(
            "docker run -d --stop-timeout 1 --name c{last} --network apart --ip 172.31.8.{last} {SERVE}"
        ));
    }
    host.assert_reaches(Some("c3"), at("172.31.8.3"), "secret");
    // Apply the package's files as `sysctl --system` does.
    host.run("for file in $(dpkg -L tartan | grep 'sysctl.d/.'); do busybox sysctl -p $file; done");
    assert_eq!(host.page(Some("c2"), at("172.31.8.3")), None);
    // Run the command that modprobe runs after it has loaded the module.
    let lowered = host.run(
        "unshare -n sh -c \"$(sed -n 's/^install br_netfilter .* && //p' /usr/lib/modprobe.d/*tartan*); cat /proc/sys/net/bridge/bridge-nf-call-*\"",
    );
    assert_eq!(lowered, "0\n0\n0\n");
}

/// The agent enabled forwarding before Docker started, so Docker did not set the FORWARD policy to DROP. The host must still
/// not route for other machines.
fn host_does_not_route_for_other_machines(router: &Host, stranger: &Host) {
    router.run(
        "ip netns add lan; ip link add lan0 type veth peer name eth0 netns lan; ip address add 198.51.100.1/24 dev lan0; \
         ip link set lan0 up; ip -n lan address add 198.51.100.2/24 dev eth0; ip -n lan link set eth0 up; \
         ip -n lan route add default via 198.51.100.1",
    );
    stranger.run(&format!("ip route add 198.51.100.0/24 via {}", router.address(Family::Ipv4)));
    let ping = |address: &str| stranger.attempt(&format!("busybox ping -c 1 -W 2 {address}")).code == 0;
    assert!(ping("198.51.100.1"));
    assert!(!ping("198.51.100.2"), "{}", router.attempt("iptables -S").stdout);
    // As with Docker's own DROP policy, an ACCEPT rule allows the traffic.
    router
        .run("iptables -A FORWARD -d 198.51.100.2 -j ACCEPT; iptables -A FORWARD -s 198.51.100.2 -j ACCEPT");
    assert!(ping("198.51.100.2"));
}
