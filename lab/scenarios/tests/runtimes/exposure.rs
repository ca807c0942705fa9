//! Compares what a neighbor with routes to all containers reaches on the engine's own bridge and on Tartan.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tartan_model::{Family, NAME_SERVERS};
use tartan_scenarios::inside;
use tartan_scenarios::runtime_hosts::{Engine, Host, Site};
use tartan_vm::Release;

/// Makes `n2` also act as a machine outside the cluster, which sends everything to `n1`. Its connections to the ports 7000 to
/// 7999 of `n1` go to 127.0.0.1.
const NEIGHBOR: &str = "
ip address add 192.0.2.9/24 dev eth0; ip address add 2001:db8::9/64 dev eth0 nodad preferred_lft 0
ip rule add pref 1 from 192.0.2.9 lookup 9; ip route add default via 192.0.2.1 table 9
ip -6 rule add pref 1 from 2001:db8::9 lookup 9; ip -6 route add default via 2001:db8::1 table 9
nft 'table ip neighbor {
  chain out { type filter hook postrouting priority 500; tcp dport 7000-7999 ip daddr set 127.0.0.1; }
  chain in { type filter hook prerouting priority -500; tcp sport 7000-7999 ip saddr set 192.0.2.1; }
}'";

fn connects(neighbor: &Host, server: SocketAddr) -> bool {
    let source: IpAddr = if server.is_ipv4() { "192.0.2.9" } else { "2001:db8::9" }.parse().unwrap();
    let socket =
        inside(&neighbor.netns(), || Socket::new(Domain::for_address(server), Type::STREAM, None)).unwrap();
    socket.bind(&SocketAddr::new(source, 0).into()).unwrap();
    socket.connect_timeout(&server.into(), Duration::from_millis(1200)).is_ok()
}

/// Starts three containers in a network, and returns the ways by which the neighbor reaches them.
fn reached(host: &Host, neighbor: &Host, network: &str, offset: u16) -> BTreeSet<String> {
    let (engine, public, private) = (host.engine, 8000 + offset, 7000 + offset);
    let mut targets =
        vec![("loopback port".to_owned(), SocketAddr::new(host.address(Family::Ipv4), private))];
    targets.extend(
        Family::ALL.map(|it| (format!("public port, {it}"), SocketAddr::new(host.address(it), public))),
    );
    for (kind, options) in [
        ("plain", "--cap-add NET_RAW".into()),
        ("public", format!("-p {public}:80")),
        ("private", format!("-p 127.0.0.1:{private}:80")),
    ] {
        let name = format!("{network}-{kind}");
        host.run(&host.command(&name, &options).replace("--network tartan", &format!("--network {network}")));
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}";
        for address in host.run(&format!("{engine} inspect -f '{format}' {name}")).split_whitespace() {
            let server = SocketAddr::new(address.parse().unwrap(), 80);
            host.assert_reaches(None, server, &name);
            targets.push((format!("{kind} container, {}", Family::of(server.ip())), server));
        }
    }
    assert_eq!(targets.len(), 9, "{targets:?}");
    host.assert_reaches(None, (Ipv4Addr::LOCALHOST, private).into(), &format!("{network}-private"));
    std::thread::scope(|scope| {
        let attempts = targets.iter().map(|(way, server)| (way, scope.spawn(|| connects(neighbor, *server))));
        let attempts: Vec<_> = attempts.collect();
        attempts
            .into_iter()
            .filter_map(|(way, attempt)| attempt.join().unwrap().then(|| way.clone()))
            .collect()
    })
}

fn compare(engine: Engine, attachment: &str) {
    let Some(site) = Site::set_up(Release::Trixie, engine, attachment) else { return };
    let [n1, n2] = &site.hosts;
    println!("{}", n1.run(&format!("{engine} version | grep -m2 Version; nft list tables")));
    n2.run(NEIGHBOR);
    n1.run(&format!("{engine} network create --ipv6 --subnet 172.30.0.0/24 --subnet fd00:30::/64 own"));
    let on_bridge = reached(n1, n2, "own", 0);
    let on_tartan = reached(n1, n2, "tartan", 1);
    println!("on the bridge: {on_bridge:?}\non Tartan: {on_tartan:?}");
    assert!(on_tartan.is_subset(&on_bridge), "{on_tartan:?} against {on_bridge:?}");
    assert_eq!(on_tartan, Family::ALL.map(|family| format!("public port, {family}")).into());

    // The other node reaches the container, and the engine's own containers reach that node.
    for address in n1.addresses("tartan-plain") {
        n2.assert_reaches(None, SocketAddr::new(address, 80), "tartan-plain");
    }
    n1.run(&format!("{engine} exec own-plain ping -c1 -W5 192.0.2.2"));
    n1.assert_finds("tartan-public", "tartan-plain.tartan", &n1.addresses("tartan-plain"));
    // The neighbor's own name server has the same addresses, so its queries get them only after routing.
    for (server, host) in NAME_SERVERS.into_iter().zip(Family::ALL.map(|family| n1.address(family))) {
        let ip = if server.is_ipv4() { "ip" } else { "ip6" };
        n2.run(&format!(
            "nft 'table {ip} names {{
               chain out {{ type filter hook postrouting priority 500; tcp dport 53 {ip} daddr set {server}; }}
               chain in {{ type filter hook prerouting priority -500; iif eth0 tcp sport 53 {ip} saddr set {host}; }}
             }}'"
        ));
        assert!(!connects(n2, SocketAddr::new(host, 53)), "{server}");
    }
    site.wait_until_healthy();
}

#[test]
fn a_neighbor_reaches_no_more_than_on_dockers_bridge() {
    compare(Engine::Docker, "routed");
}

#[test]
fn a_neighbor_reaches_no_more_than_on_podmans_bridge() {
    compare(Engine::Podman, "bridge");
}
