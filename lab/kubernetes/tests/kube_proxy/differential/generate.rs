//! Generates Services and EndpointSlices from a seed.

use serde_json::{Value, json};
use tartan_kubernetes::RunningPod;
use tartan_scenarios::SeededRng;

pub(super) const NAMESPACE: &str = "differential";
const SERVICES_PER_SEED: u16 = 8;
/// The endpoint conditions to choose from, as `[ready, serving, terminating]`. Kubernetes treats a missing `ready` as true.
const CONDITIONS: [[Option<bool>; 3]; 7] = [
    [Some(true), Some(true), Some(false)],
    [Some(true), Some(true), Some(false)],
    [None, None, None],
    [Some(true), Some(true), Some(true)],
    [Some(false), Some(true), Some(true)],
    [Some(false), Some(false), Some(true)],
    [Some(false), Some(false), Some(false)],
];

/// A generated Service and its EndpointSlices.
#[derive(Clone)]
pub(super) struct Case {
    pub(super) name: String,
    /// The seed that selects which connections are tested. A Service with session affinity has the same number as its copy
    /// without affinity.
    pub(super) number: u16,
    pub(super) labels: Value,
    pub(super) spec: Value,
    pub(super) slices: Vec<Value>,
    pub(super) ingress: Option<Value>,
}

impl Case {
    pub(super) fn is_sticky(&self) -> bool {
        self.spec["sessionAffinity"] == "ClientIP"
    }

    pub(super) fn objects(&self) -> Vec<Value> {
        let metadata = json!({"name": self.name, "namespace": NAMESPACE, "labels": self.labels});
        let mut all =
            vec![json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": self.spec})];
        for (number, mut slice) in self.slices.iter().cloned().enumerate() {
            slice["metadata"] = metadata.clone();
            slice["metadata"]["name"] = format!("{}-{number}", self.name).into();
            slice["metadata"]["labels"]["kubernetes.io/service-name"] = self.name.clone().into();
            all.push(slice);
        }
        all
    }
}

pub(super) fn cases(seed: u16, pods: &[RunningPod]) -> Vec<Case> {
    let mut all = Vec::new();
    for index in 0..SERVICES_PER_SEED {
        let number = seed * SERVICES_PER_SEED + index;
        let generate = |is_sticky: bool| {
            let mut generator = Generator { chance: SeededRng::new(number.into()), pods };
            generator.case(
                format!("s{seed}-{index}{}", if is_sticky { "-sticky" } else { "" }),
                number,
                is_sticky,
            )
        };
        all.push(generate(false));
        all.extend((index % 4 == 3).then(|| generate(true)));
    }
    all
}

struct Generator<'a> {
    chance: SeededRng,
    pods: &'a [RunningPod],
}

impl Generator<'_> {
    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.chance.below(choices.len() as u64) as usize].clone()
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.chance.below(count) == 0
    }

    fn case(&mut self, name: String, number: u16, is_sticky: bool) -> Case {
        let families = self.pick::<&[&str]>(&[&["IPv4", "IPv6"], &["IPv6", "IPv4"], &["IPv4"], &["IPv6"]]);
        let id = 1 + 2 * number + u16::from(is_sticky);
        let addresses = |range: u8| -> Vec<String> {
            let in_family = |family: &&str| match *family {
                "IPv4" => format!("198.{range}.{}.{}", id / 200, 1 + id % 200),
                _ => format!("2001:db8:{range}::{id:x}"),
            };
            families.iter().map(in_family).collect()
        };
        let kind = self.pick(&["ClusterIP", "NodePort", "LoadBalancer", "LoadBalancer"]);
        let port = self.pick(&[80, 443, 5353]);
        let ports = [("web", "TCP", port), ("data", "UDP", self.pick(&[port, 9000])), ("more", "TCP", 8000)];
        let ports = &ports[..self.pick(&[1, 2, 2, 3])];
        let mut spec = json!({
            "type": kind, "ipFamilies": families,
            "ipFamilyPolicy": if families.len() == 2 { "RequireDualStack" } else { "SingleStack" },
            "internalTrafficPolicy": self.pick(&["Cluster", "Cluster", "Local"]),
            "ports": Vec::from_iter(ports.iter().map(|(name, protocol, port)| json!({"name": name, "protocol": protocol, "port": port}))),
        });
        if self.one_in(3) {
            spec["externalIPs"] = addresses(19).into();
        }
        if kind != "ClusterIP" || spec["externalIPs"].is_array() {
            spec["externalTrafficPolicy"] = self.pick(&["Cluster", "Local"]).into();
        }
        let mode = self.pick(&["VIP", "VIP", "VIP", "Proxy"]);
        let ingress = (kind == "LoadBalancer").then(|| {
            spec["allocateLoadBalancerNodePorts"] = (!self.one_in(4)).into();
            spec["loadBalancerSourceRanges"] = self.pick(&[
                json!([]),
                json!([]),
                json!(["172.30.255.0/24", "fd00:30::ffff:0:0:0/80"]),
                json!(["10.244.0.0/16", "192.0.2.0/24", "fd00:10:244::/56"]),
                json!(["172.30.0.1/32"]),
            ]);
            addresses(18).iter().map(|ip| json!({"ip": ip, "ipMode": mode})).collect()
        });
        if is_sticky {
            spec["sessionAffinity"] = "ClientIP".into();
            spec["sessionAffinityConfig"] = json!({"clientIP": {"timeoutSeconds": 600 + 60 * (number % 3)}});
        }
        let mut labels = json!({});
        match self.chance.below(24) {
            0 => labels["service.kubernetes.io/service-proxy-name"] = "other".into(),
            1..4 if kind == "ClusterIP" => spec["clusterIP"] = "None".into(),
            4 => labels["service.kubernetes.io/headless"] = "".into(),
            _ => {}
        }
        let hints = self.pick(&["none", "none", "zones", "nodes", "some"]);
        let slices = families.iter().flat_map(|family| self.slices(family, ports, hints)).collect();
        Case { name, number, labels, spec, slices, ingress }
    }

    /// Distributes the pods randomly over two EndpointSlices, whose ports may differ.
    fn slices(&mut self, family: &str, ports: &[(&str, &str, u16)], hints: &str) -> [Value; 2] {
        let mut endpoints = [Vec::new(), Vec::new()];
        let usual = self.pick(&[None, None, Some(CONDITIONS[0]), Some(CONDITIONS[4])]);
        for pod in self.pods {
            let [ready, serving, terminating] = usual.unwrap_or(self.pick(&CONDITIONS));
            let address = pod.addresses.iter().find(|it| it.is_ipv4() == (family == "IPv4")).unwrap();
            let mut endpoint = json!({
                "addresses": [address], "nodeName": pod.node,
                "conditions": {"ready": ready, "serving": serving, "terminating": terminating},
            });
            if hints != "none" && !(hints == "some" && self.one_in(3)) {
                endpoint["hints"] = json!({"forZones": [{"name": self.pick(&["north", "south", "west"])}]});
            }
            if hints == "nodes" {
                endpoint["hints"]["forNodes"] = json!([{"name": self.pick(&["n1", "n2", &pod.node])}]);
            }
            if let Some(slice) = self.pick(&[None, Some(0), Some(0), Some(1)]) {
                endpoints[slice].push(endpoint);
            }
        }
        endpoints.map(|endpoints| {
            let mut own = Vec::new();
            for (name, protocol, _) in ports {
                // Nothing listens on port 82. A port with another name does not belong to the Service.
                let (name, port) = (if self.one_in(12) { format!("{name}-2") } else { (*name).into() }, self.pick(&[80, 80, 80, 81, 81, 81, 82]));
                own.push(json!({"name": name, "protocol": protocol, "port": port}));
            }
            json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": family, "ports": own, "endpoints": endpoints})
        })
    }
}
