//! Proptest strategies for the inputs of Services.

use std::sync::Arc;

use proptest::prelude::*;
use serde_json::json;
use tartan_decide::{Description, ServiceSettings, ServiceUpdate, Update};
use tartan_model::{Protocol, ServiceDeclaration, ServiceRole, ServiceState};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::object::{Object, parse};

use crate::generators::*;

pub(crate) fn service_updates() -> impl Strategy<Value = Update> {
    prop_oneof![
        stored_updates(),
        kubernetes_updates().prop_map(Update::Services),
        member_updates(),
        setting_updates()
    ]
}

/// Generates a sequence that begins with a working network with Services, in Kubernetes or outside it.
pub(crate) fn service_sequence(limit: usize) -> impl Strategy<Value = Vec<Update>> {
    let settings = prop::sample::select(vec![
        "preset: canal, services: true",
        "preset: weave, encryption: preferred, services: true",
        "preset: calico, services: true",
    ]);
    let rest = prop::collection::vec(prop_oneof![service_updates(), any_update()], 1..limit);
    (settings, families(), any::<bool>(), rest).prop_map(|(settings, families, is_kubernetes, rest)| {
        let mut updates = vec![
            Update::Uplink(Ok(uplink(&families, 1500))),
            Update::Network(name(0), Some(sample_network(0, 2, settings))),
        ];
        if is_kubernetes {
            updates.extend([Update::ReportsOwnPods, Update::Services(ServiceUpdate::Listed)]);
        }
        let peer = tartan_model::Node { knows: tartan_model::KNOWN_KINDS, ..node(2, &families) };
        updates.push(Update::Node(id(2), Some(peer)));
        for (n, owner) in [(2, 2), (3, THIS)] {
            updates.extend([4, 6].map(|family| Update::Block(name(0), block(0, family, n), Some(id(owner)))));
        }
        updates.extend([Update::InSync, attach(0, 0, 1), Update::Added(key(0))]);
        updates.extend(rest);
        without_impossible(updates)
    })
}

fn is_from_kubernetes(update: &Update) -> bool {
    matches!(update, Update::Services(ServiceUpdate::Service(..) | ServiceUpdate::Slice(..)))
}

/// Removes Kubernetes' Services and slices from the sequence of an agent that has another store.
pub(crate) fn without_impossible(mut updates: Vec<Update>) -> Vec<Update> {
    if !updates.contains(&Update::ReportsOwnPods) {
        updates.retain(|update| !is_from_kubernetes(update));
    }
    updates
}

/// Generates stored Services that compete for addresses and ports, and the other inputs that only Services have.
fn stored_updates() -> impl Strategy<Value = Update> {
    const SPECS: [&str; 4] = [
        "ports: [{port: 80}]",
        "type: NodePort, sessionAffinity: ClientIP, ports: [{port: 80, nodePort: 8000}]",
        "type: LoadBalancer, externalTrafficPolicy: Local, externalIPs: [192.0.2.9], ports: [{port: 80}]",
        "clusterIP: 10.243.0.9, externalIPs: [192.0.2.9, 172.30.0.3], ports: [{port: 80}]",
    ];
    (0u8..8, 0..SPECS.len()).prop_map(|(kind, variant)| {
        let (name, spec) = (kind % 2, SPECS[variant]);
        let text = format!("{{apiVersion: v1, kind: Service, metadata: {{name: s{name}}}, spec: {{selector: {{app: x}}, {spec}}}}}");
        let Object::Policy(object) = parse("test", &text).unwrap().remove(0) else { panic!() };
        match kind {
            0..6 => Update::PolicyObject(object.kind(), object.name(), (kind < 5).then(|| Arc::new(object))),
            6 => Update::Services(ServiceUpdate::SilentPeers((2..5).take(variant).map(id).collect())),
            _ => Update::Services(ServiceUpdate::BusyPorts([(Protocol::Tcp, 8000)].into_iter().take(variant).collect())),
        }
    })
}

fn kubernetes_updates() -> impl Strategy<Value = ServiceUpdate> {
    (0u8..8, 0u8..2, 0u8..4).prop_map(|(kind, number, variant)| {
        let name = format!("k{number}");
        let metadata =
            json!({"name": name, "namespace": "default", "labels": {"kubernetes.io/service-name": name}});
        let spec = json!({
            "type": "LoadBalancer", "clusterIP": format!("10.96.{number}.1"), "externalIPs": ["192.0.2.9"],
            "externalTrafficPolicy": if variant == 0 { "Local" } else { "Cluster" },
            "ports": [{"port": 80, "nodePort": ([8000, 8001, 179, 8000][usize::from(variant)])}],
        });
        let status = json!({"loadBalancer": {"ingress": [{"ip": format!("172.30.9.{variant}")}]}});
        let service =
            serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap();
        let endpoint = |n: u8| {
            let hints = json!({"forZones": [{"name": format!("z{n}")}]});
            json!({"addresses": [block(0, 4, n).nth(2)], "nodeName": format!("n{n}"), "hints": hints})
        };
        let endpoints = Vec::from_iter((1..=variant).map(endpoint));
        let slice = json!({"metadata": metadata, "ports": [{"port": 80}], "endpoints": endpoints});
        let slice = serde_json::from_value(slice).unwrap();
        match kind {
            0..4 => ServiceUpdate::Service(
                format!("default/{name}").parse().unwrap(),
                (kind > 0).then(|| Arc::new(service)),
            ),
            4..7 => ServiceUpdate::Slice(name, (kind > 4).then(|| Arc::new(slice))),
            _ => ServiceUpdate::Listed,
        }
    })
}

/// Generates changes of the containers that are endpoints of Services, or that declare one.
fn member_updates() -> impl Strategy<Value = Update> {
    (0u8..2, any::<bool>(), any::<bool>()).prop_flat_map(|(n, is_set, is_running)| {
        let role = ServiceRole {
            replicas: Vec::new(),
            is_internal: false,
            state: if is_running { ServiceState::Running } else { ServiceState::Stopping },
            inherited: Vec::new(),
            declaration: is_set.then(|| ServiceDeclaration {
                keep_client_address: None,
                network: None,
                name: "web".into(),
                ports: "80".into(),
                since_ms: 0,
            }),
        };
        let remote = PublishedEndpoint { role: Some(role.clone().into()), ..published_endpoint(n, 0, 2) };
        let description = Description {
            other_networks: tartan_model::OtherNetworks::Foreign,
            pod: "default/p1".parse().unwrap(),
            labels: [("app".into(), "x".into())].into(),
            names: Vec::new(),
        };
        prop::sample::select(vec![
            Update::Role(key(n), role),
            Update::Described(key(n), description),
            Update::Unhealthy(key(n), is_set),
            Update::HostPorts(key(n), vec![host_port(n); usize::from(is_set)]),
            Update::Endpoint(id(2), key(n), Some(remote)),
        ])
    })
}

fn setting_updates() -> impl Strategy<Value = Update> {
    any::<bool>().prop_flat_map(|is_set| {
        let ranges = |text: &str| is_set.then(|| vec![text.parse().unwrap()]);
        let settings = ServiceSettings {
            node_port_ranges: ranges("127.0.0.0/8"),
            external_ip_ranges: ranges("198.51.100.0/24"),
            arp_rate_limit: None,
        };
        let mut host = tartan_model::HostNetwork::default();
        if is_set {
            let addresses = ["172.30.9.2/24", "172.30.200.1/32"].map(|address| address.parse().unwrap());
            host.links.push(tartan_model::Interface::new("eth1".parse().unwrap(), true, addresses.into()));
            host.routers
                .insert(("eth1".parse().unwrap(), tartan_model::Family::Ipv4), [172, 30, 9, 254].into());
            host.gateways.insert([192, 0, 2, 9].into());
        }
        let uncontested = (0..10).filter(|_| is_set).map(|last| [172, 30, 9, last].into()).collect();
        let object = |object: Object| Update::Object(object.key(), is_set.then(|| Arc::new(object)));
        prop::sample::select(vec![
            Update::ServiceRanges(ranges("10.96.0.0/16").unwrap_or_default()),
            Update::Services(ServiceUpdate::Settings(settings)),
            Update::Host(host),
            Update::Services(ServiceUpdate::Uncontested(uncontested)),
            Update::Services(ServiceUpdate::OtherProxy(is_set)),
            Update::Services(ServiceUpdate::Draining(is_set)),
            Update::Services(ServiceUpdate::Loaded(is_set)),
            object(calico("IPPool", "balancers", "cidr: 172.30.9.0/24, allowedUses: [LoadBalancer]")),
            object(calico("BGPPeer", "router", "peerIP: 172.30.0.99, asNumber: 65000")),
        ])
    })
}
