//! Tests of the network and IPAM drivers, with dockerd's requests as recorded from Docker 20.10 and 26.

use std::net::TcpListener;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_docs::root;

use super::{DB, NETWORK, POOL, Site, WEB, call};

/// Time after which dockerd gives up on starting a container.
const DOCKERD_TIMEOUT: Duration = Duration::from_secs(15);

#[test]
fn a_container_gets_its_interface_and_loses_it() {
    let mut site = Site::start();
    let implements = json!({"Implements": ["NetworkDriver", "IpamDriver"]});
    assert_eq!(site.call("Plugin.Activate", &json!({})), implements);

    let pool = json!({"AddressSpace": "tartan", "Pool": POOL, "SubPool": "", "Options": {}, "V6": false});
    let given = json!({"PoolID": POOL, "Pool": POOL, "Data": {"com.docker.network.gateway": "0.0.0.0/0"}});
    assert_eq!(site.call("IpamDriver.RequestPool", &pool), given);
    let options = json!({"com.docker.network.enable_ipv6": false, "com.docker.network.generic": {}});
    assert_eq!(site.create_network(&options), json!({}));
    site.docker.set_network(NETWORK, POOL, &[("ep-1", "web", WEB)]);
    site.docker.set_containers(&[("c1", "web", "created", "", "web")]);

    let options = json!({"com.docker.network.endpoint.exposedports": [{"Proto": 6, "Port": 80}]});
    let joined = site.join(WEB, &options);
    let expected = json!({"InterfaceName": {"SrcName": "tdc92739f05e0d4", "DstPrefix": "eth"},
        "Gateway": "169.254.1.1", "StaticRoutes": [{"Destination": "169.254.1.1/32", "RouteType": 1},
            {"Destination": POOL, "RouteType": 0, "NextHop": "169.254.1.1"}]});
    assert_eq!(joined, expected);
    site.until("the pod is published", |site| site.cluster.endpoints_of(&site.agent.id()).len() == 1);
    assert!(site.agent.host_link("web").is_some(), "it has the container's name");

    let ids = json!({"NetworkID": NETWORK, "EndpointID": WEB});
    assert_eq!(site.call("NetworkDriver.EndpointOperInfo", &ids), json!({"Value": {}}));
    assert_eq!(site.call("NetworkDriver.Leave", &ids), json!({}));
    assert!(site.agent.host_link("web").is_some(), "its interface is still inside");
    // dockerd may send the same request twice.
    for _ in 0..2 {
        assert_eq!(site.call("NetworkDriver.DeleteEndpoint", &ids), json!({}));
        assert!(site.agent.host_link("web").is_none_or(|link| !link.up), "it is shut until it is removed");
    }
}

/// Simulates a container started with `--label app=web` and `driver-opt=tartan.tier=front`.
#[test]
fn a_container_has_its_own_labels_and_those_of_its_options() {
    let mut site = Site::start();
    site.docker.set_network(NETWORK, POOL, &[("ep-1", "web", WEB)]);
    site.docker.set_containers(&[("c1", "web", "created", "", "web")]);
    assert!(site.join(WEB, &json!({"tartan.tier": "front"}))["InterfaceName"].is_object());
    site.until("the pod is published", |site| site.cluster.endpoints_of(&site.agent.id()).len() == 1);
    let published = site.cluster.published_by(&site.agent.id()).remove(0);
    assert_eq!(json!(published.labels), json!({"app": "web", "tier": "front"}));
}

#[test]
fn a_chosen_address_and_mac_are_kept() {
    let mut site = Site::start();
    let asked = json!({"PoolID": POOL, "Address": "10.244.9.9", "Options": null});
    assert_eq!(site.call("IpamDriver.RequestAddress", &asked), json!({"Address": "10.244.9.9/32"}));
    let interface = json!({"Address": "10.244.9.9/32", "AddressIPv6": "", "MacAddress": "02:42:aa:bb:cc:01"});
    let created = json!({"EndpointID": WEB, "Interface": interface, "Options": {}});
    // dockerd rejects a response that repeats an address or MAC address that dockerd has chosen itself.
    assert_eq!(site.call("NetworkDriver.CreateEndpoint", &created), json!({"Interface": {}}));
    let joined = site.call("NetworkDriver.Join", &site.join_request(WEB));
    assert!(joined["InterfaceName"].is_object(), "{joined}");
}

#[test]
fn free_ports_are_chosen_once_for_each_container() {
    let mut site = Site::start();
    let third = WEB.replace('c', "a");
    for endpoint in [WEB, DB, &third] {
        assert!(site.join(endpoint, &json!({}))["InterfaceName"].is_object());
    }
    // The driver skips ports that are in use, so this test needs ports that no program on this machine uses.
    assert_eq!([WEB, DB].map(|endpoint| site.publish(endpoint, 27_413, 27_414)), [json!({}), json!({})]);
    let refused = site.publish(&third, 27_413, 27_414);
    assert_eq!(refused["Err"], "ports 27413 to 27414 are all in use; choose other ports");
    assert_eq!(site.publish(&third, 0, 0), json!({}));
}

#[test]
fn a_published_port_is_held_until_docker_revokes_it() {
    const PORT: u16 = 27_415;
    let bind = || TcpListener::bind(("127.0.0.1", PORT));
    let mut site = Site::start();
    site.docker.set_network(NETWORK, POOL, &[("c1", "web", WEB)]);
    site.join(WEB, &json!({}));
    let other = bind().unwrap();
    assert!(site.publish(WEB, PORT, PORT)["Err"].as_str().unwrap().contains("already in use"));
    drop(other);
    assert_eq!(site.publish(WEB, PORT, PORT), json!({}));
    assert!(bind().is_err());

    // Another program takes the port while no agent runs.
    site.containers = None;
    let other = bind().unwrap();
    site.agent.restart();
    site.start_containers();
    site.until_warned("PublishedPortInUse", true);
    drop(other);
    site.docker.report("start");
    site.until_warned("PublishedPortInUse", false);
    assert!(bind().is_err());

    assert_eq!(site.call("NetworkDriver.RevokeExternalConnectivity", &json!({"EndpointID": WEB})), json!({}));
    assert!(bind().is_ok());
}

#[test]
fn a_second_network_of_one_pool_is_refused() {
    let mut site = Site::start();
    site.until("the network is made", |site| !site.docker.created().is_empty());
    site.docker.set_network(DB, POOL, &[]);
    let before = site.comparisons();
    site.docker.report("start");
    site.until("the watcher has finished", |site| site.comparisons() > before);
    let refused = site.create_network(&json!({}));
    assert!(refused["Err"].as_str().unwrap().contains("tartan network create"), "{refused}");
}

#[test]
fn an_internal_network_has_no_gateway_also_after_a_restart() {
    let mut site = Site::start();
    assert_eq!(site.create_network(&json!({"com.docker.network.internal": true})), json!({}));
    site.agent.restart();
    site.start_containers();
    // Docker's API does not respond while it starts the containers that have a restart policy.
    site.docker.set_hanging(true);
    let joined = site.join(WEB, &json!({}));
    assert_eq!((&joined["Gateway"], &joined["DisableGatewayService"]), (&Value::Null, &json!(true)));
}

#[test]
fn only_new_networks_offer_a_second_gateway() {
    for (is_new, gateway) in [(true, json!("169.254.2.1")), (false, Value::Null)] {
        let mut site = Site::start();
        if is_new {
            site.create_network(&json!({}));
        }
        assert_eq!(site.join(WEB, &json!({}))["Gateway"], "169.254.1.1");
        // The first 12 digits determine the sandbox, so this endpoint belongs to the same container.
        let second = format!("{}{}", &WEB[..12], &DB[12..]);
        assert_eq!(site.join(&second, &json!({}))["Gateway"], gateway);
    }
}

#[test]
fn refusals_say_what_to_do() {
    let mut site = Site::start();
    let command = format!("docker network create -d tartan --ipam-driver tartan --subnet {POOL} tartan");
    let pool = |pool: &str, range: &str| json!({"AddressSpace": "tartan", "Pool": pool, "SubPool": range});
    let network = |space: &str, options: Value| {
        json!({"NetworkID": NETWORK, "Options": options, "IPv6Data": null,
            "IPv4Data": [{"AddressSpace": space, "Gateway": "172.18.0.1/16", "Pool": "172.18.0.0/16"}]})
    };
    let gateway = json!({"RequestAddressType": "com.docker.network.gateway"});
    let endpoint = |options: Value| json!({"EndpointID": WEB, "Interface": {}, "Options": options});
    let port = json!({"Proto": 6, "Port": 80, "HostIP": "", "HostPort": 8080, "HostPortEnd": 8080});
    let twice = json!({"com.docker.network.portmap": [port, port]});
    for (method, request, expected) in [
        ("IpamDriver.RequestPool", pool("", ""), command.clone()),
        (
            "IpamDriver.RequestPool",
            pool("10.9.0.0/16", ""),
            "10.9.0.0/16 is not a pool of any ClusterNetwork".into(),
        ),
        (
            "IpamDriver.RequestPool",
            pool("10.9.0.0/16", ""),
            "tartan network create NAME --pool 10.9.0.0/16".into(),
        ),
        ("IpamDriver.RequestPool", pool(POOL, "10.244.7.0/24"), "does not support --ip-range".into()),
        (
            "IpamDriver.RequestAddress",
            json!({"PoolID": POOL, "Address": "10.244.0.1", "Options": gateway}),
            "does not support --gateway".into(),
        ),
        (
            "NetworkDriver.CreateNetwork",
            network("LocalDefault", json!({})),
            "without --ipam-driver tartan each host would assign the same addresses".into(),
        ),
        (
            "NetworkDriver.CreateNetwork",
            network("tartan", json!({"com.docker.network.generic": {"mtu": "1400"}})),
            "tartan does not support -o mtu; remove the option".into(),
        ),
        ("NetworkDriver.CreateEndpoint", endpoint(json!({"app": "web"})), "app".into()),
        ("NetworkDriver.CreateEndpoint", endpoint(twice), "port 8080/tcp is published twice".into()),
        ("NetworkDriver.Join", site.join_request(DB), "start it again".into()),
    ] {
        let answer = site.call(method, &request);
        let key = if method.starts_with("Ipam") { "Error" } else { "Err" };
        assert!(answer[key].as_str().is_some_and(|text| text.contains(&expected)), "{expected}: {answer}");
    }
}

/// If the driver is missing when dockerd starts, dockerd gives up on starting that driver's containers.
#[test]
fn docker_starts_after_the_agent_is_ready() {
    let unit = std::fs::read_to_string(root().join("deploy/systemd/tartand.service")).unwrap();
    let before = unit.lines().find_map(|line| line.strip_prefix("Before=")).unwrap();
    assert!(before.split(' ').any(|unit| unit == "docker.service"), "{before}");
    assert!(unit.lines().any(|line| line == "Type=notify"), "{unit}");
}

/// The agent restarts between two calls, as in an upgrade. dockerd retries an interrupted call, but without its body.
#[test]
fn a_join_after_an_agent_restart_fails_with_an_explanation() {
    let mut site = Site::start();
    let created = json!({"EndpointID": WEB, "Interface": {"Address": "10.244.9.9/32"}, "Options": {}});
    site.call("NetworkDriver.CreateEndpoint", &created);
    site.agent.restart();
    site.start_containers();
    let refused = site.call("NetworkDriver.Join", &site.join_request(WEB));
    let expected = "the agent was restarted while this container was starting: start it again";
    assert_eq!(refused, json!({"Err": expected}));
}

/// Neither Docker's API nor the agent's event loop responds in this test.
#[test]
fn a_call_ends_before_docker_gives_up() {
    let mut site = Site::start();
    let created = json!({"EndpointID": WEB, "Interface": {"Address": "10.244.9.9/32"}, "Options": {}});
    site.call("NetworkDriver.CreateEndpoint", &created);
    site.docker.set_hanging(true);
    let calls = [
        ("IpamDriver.RequestPool", json!({"AddressSpace": "tartan", "Pool": POOL})),
        ("IpamDriver.RequestAddress", json!({"PoolID": POOL, "Address": ""})),
        ("NetworkDriver.CreateNetwork", json!({"IPv4Data": [{"AddressSpace": "tartan", "Pool": POOL}]})),
        ("NetworkDriver.Join", site.join_request(WEB)),
        ("NetworkDriver.DeleteEndpoint", json!({"EndpointID": DB})),
    ];
    thread::scope(|scope| {
        for (method, request) in &calls {
            let plugin = &site.plugin;
            scope.spawn(move || {
                let start = Instant::now();
                let answer = call(plugin, method, request);
                assert!(start.elapsed() < DOCKERD_TIMEOUT, "{method} took {:?}", start.elapsed());
                assert!(answer["Err"].is_string() || answer["Error"].is_string(), "{method}: {answer}");
            });
        }
    });
    // The agent does not start requests whose callers have timed out.
    (0..100).for_each(|_| site.tick());
    assert!(site.cluster.endpoints_of(&site.agent.id()).is_empty());
    // Docker's API does not respond while dockerd starts, but containers must still be able to join.
    let start = Instant::now();
    assert!(site.join(WEB, &json!({}))["InterfaceName"].is_object());
    assert!(start.elapsed() < DOCKERD_TIMEOUT);
}

/// The calls are those of Docker 29, for a container whose second network has only IPv4 and the higher priority.
#[test]
fn each_family_of_a_port_leads_to_its_gateway_in_either_order() {
    const PORT: u16 = 27_420;
    let network = |name: &str, vni: u8, pools: &str| {
        format!(
            "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: {name}}}, \
             spec: {{preset: canal, vxlan: {{vni: {vni}}}, pools: [{pools}]}}}}"
        )
    };
    let (dual, back) = ((WEB, ["10.7.0.0/16", "fd00:7::/56"].as_slice()), (DB, [POOL].as_slice()));
    for calls in [&[(dual, false), (back, true), (dual, false)][..], &[(back, false), (dual, false)]] {
        let mut site = Site::start();
        site.cluster.apply(&network("dual", 7, "{cidr: 10.7.0.0/16}, {cidr: 'fd00:7::/56'}"));
        site.start_driver(None);
        site.agent.settle();
        let mut addresses = std::collections::BTreeMap::new();
        for ((endpoint, pools), is_ipv4_only) in calls {
            if !addresses.contains_key(endpoint) {
                let request = |pool: &&str| {
                    site.call("IpamDriver.RequestAddress", &json!({"PoolID": pool, "Address": ""}))
                };
                let given = Vec::from_iter(
                    pools.iter().map(request).map(|it| it["Address"].as_str().unwrap().to_owned()),
                );
                let interface = json!({"Address": given[0], "AddressIPv6": given.get(1).map_or("", String::as_str), "MacAddress": ""});
                site.call("NetworkDriver.CreateEndpoint", &json!({"NetworkID": NETWORK, "EndpointID": endpoint, "Interface": interface, "Options": {}}));
                let mut join = site.join_request(WEB);
                join["EndpointID"] = json!(endpoint);
                let joined = site.call("NetworkDriver.Join", &join);
                assert!(joined["InterfaceName"].is_object(), "{joined}");
                addresses.insert(*endpoint, given.last().unwrap().split('/').next().unwrap().to_owned());
            }
            let port = json!({"Proto": 6, "IP": "", "Port": 80, "HostIP": "", "HostPort": PORT, "HostPortEnd": PORT});
            let options = json!({"com.docker.network.portmap": [port], "com.docker.network.driver.private.no_proxy_6to4": is_ipv4_only});
            let request = json!({"EndpointID": endpoint, "Options": options});
            assert_eq!(site.call("NetworkDriver.ProgramExternalConnectivity", &request), json!({}));
        }
        site.until("the port leads to both addresses", |site| {
            let rows = Vec::from_iter(site.agent.kernel.rows().iter().map(ToString::to_string));
            let leads_to = |address: &String| {
                rows.iter().any(|row| row.contains(&PORT.to_string()) && row.contains(address))
            };
            addresses.values().all(leads_to)
        });
    }
}
