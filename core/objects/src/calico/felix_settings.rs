//! The settings of a FelixConfiguration that Tartan does not read, and what to use instead.

use serde_json::Value;

/// The settings that take effect.
const SERVED: [&str; 2] = ["failsafeInboundHostPorts", "failsafeOutboundHostPorts"];

/// Calico's defaults, as JSON (Calico, "Felix configuration"). Every other setting is off or empty by default.
const DEFAULTS: [(&str, &str); 30] = [
    ("bpfConnectTimeLoadBalancing", "\"TCP\""),
    ("bpfExternalServiceMode", "\"Tunnel\""),
    ("bpfHostNetworkedNATWithoutCTLB", "\"Enabled\""),
    ("bpfKubeProxyIptablesCleanupEnabled", "true"),
    ("bpfLogLevel", "\"Off\""),
    ("chainInsertMode", "\"Insert\""),
    ("defaultEndpointToHostAction", "\"Drop\""),
    ("healthPort", "9099"),
    ("interfacePrefix", "\"cali\""),
    ("ipForwarding", "\"Enabled\""),
    ("iptablesBackend", "\"Auto\""),
    ("iptablesFilterAllowAction", "\"Accept\""),
    ("iptablesFilterDenyAction", "\"Drop\""),
    ("iptablesMangleAllowAction", "\"Accept\""),
    ("ipv6Support", "true"),
    ("logSeverityFile", "\"Info\""),
    ("logSeverityScreen", "\"Info\""),
    ("logSeveritySys", "\"Info\""),
    ("prometheusMetricsPort", "9091"),
    ("removeExternalRoutes", "true"),
    ("ipsetsRefreshInterval", "\"1m30s\""),
    ("iptablesRefreshInterval", "\"3m0s\""),
    ("routeRefreshInterval", "\"1m30s\""),
    ("reportingInterval", "\"30s\""),
    // Calico itself writes this value into the object `default`.
    ("reportingInterval", "\"0s\""),
    ("serviceLoopPrevention", "\"Drop\""),
    // Not a default, but it takes effect.
    ("serviceLoopPrevention", "\"Disabled\""),
    ("usageReportingEnabled", "true"),
    ("vxlanVNI", "4096"),
    ("wireguardListeningPort", "51820"),
];

/// Replacements, by the prefix of a setting's name.
const ADVICE: [(&str, &str); 15] = [
    ("failsafe", "did you mean failsafeInboundHostPorts or failsafeOutboundHostPorts?"),
    ("wireguard", "set `encryption: required` in the ClusterNetwork"),
    ("ipsec", "set `encryption: required` in the ClusterNetwork"),
    ("defaultEndpointToHostAction", "set `egressToNode` in the ClusterNetwork, and write a HostEndpoint"),
    ("policySyncPathPrefix", "set `serviceMesh: true` in the ClusterNetwork"),
    ("iptablesFilterDenyAction", "denied packets are always dropped"),
    ("serviceLoopPrevention", "packets to unused Service addresses are dropped without a reply"),
    ("workloadSourceSpoofing", "a pod can only send from its own addresses"),
    ("externalNodes", "tunnels accept packets from the cluster's nodes only"),
    ("vxlanPort", "nodes use UDP port 8472, unless the ClusterNetwork sets `vxlan.port`"),
    ("vxlan", "set `paths` and `vxlan` in the ClusterNetwork"),
    ("ipip", "set `paths` in the ClusterNetwork"),
    ("prometheus", "set `metrics_listen` in tartand.toml"),
    ("logSeverity", "set `log` in tartand.toml"),
    ("flowLogs", "set `flowLog: true` in the ClusterNetwork, and run `tartan flows`"),
];

/// Returns the replacement for a setting; None if it takes effect, or has Calico's default value.
pub(super) fn advice(key: &str, value: &Value) -> Option<&'static str> {
    let text = value.to_string();
    let defaults: Vec<&str> = DEFAULTS.iter().filter(|(name, _)| *name == key).map(|(_, it)| *it).collect();
    let is_default = if defaults.is_empty() {
        // An empty list of failsafe ports closes them.
        !key.starts_with("failsafe") && ["false", "0", "\"\"", "[]", "\"Disabled\""].contains(&text.as_str())
    } else {
        text == "\"\"" || defaults.iter().any(|default| text.eq_ignore_ascii_case(default))
    };
    if SERVED.contains(&key) || value.is_null() || is_default {
        return None;
    }
    let known = ADVICE.iter().find(|(begin, _)| key.starts_with(begin));
    Some(known.map_or(
        "Tartan reads only the failsafe ports and serviceLoopPrevention of a FelixConfiguration",
        |(_, advice)| advice,
    ))
}
