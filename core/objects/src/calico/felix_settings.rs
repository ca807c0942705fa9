//! The settings of a FelixConfiguration that Tartan does not read, and what to use instead.

use serde_json::Value;

/// The failsafe port settings, which Tartan supports with any value.
const SUPPORTED: [&str; 2] = ["failsafeInboundHostPorts", "failsafeOutboundHostPorts"];

/// Calico's default values as JSON (Calico, "Felix configuration"). Only settings are listed for which Tartan behaves
/// the same, or that affect only Felix itself.
const DEFAULTS: [(&str, &str); 28] = [
    ("bpfConnectTimeLoadBalancing", "\"TCP\""),
    ("bpfExternalServiceMode", "\"Tunnel\""),
    ("bpfHostNetworkedNATWithoutCTLB", "\"Enabled\""),
    ("bpfKubeProxyIptablesCleanupEnabled", "true"),
    ("bpfLogLevel", "\"Off\""),
    ("ipForwarding", "\"Enabled\""),
    ("iptablesBackend", "\"Auto\""),
    ("iptablesFilterAllowAction", "\"Accept\""),
    ("iptablesFilterDenyAction", "\"Drop\""),
    ("iptablesMangleAllowAction", "\"Accept\""),
    ("nftablesMode", "\"Auto\""),
    ("ipv6Support", "true"),
    ("logSeverityFile", "\"Info\""),
    ("logSeverityScreen", "\"Info\""),
    ("logSeveritySys", "\"Info\""),
    ("prometheusMetricsPort", "9091"),
    ("ipsetsRefreshInterval", "\"1m30s\""),
    ("iptablesRefreshInterval", "\"3m0s\""),
    ("routeRefreshInterval", "\"1m30s\""),
    ("reportingInterval", "\"30s\""),
    // Calico itself writes this value into the object `default`.
    ("reportingInterval", "\"0s\""),
    ("serviceLoopPrevention", "\"Drop\""),
    ("floatingIPs", "\"Disabled\""),
    ("workloadSourceSpoofing", "\"Disabled\""),
    ("allowVXLANPacketsFromWorkloads", "false"),
    ("disableConntrackInvalidCheck", "false"),
    ("usageReportingEnabled", "true"),
    ("wireguardListeningPort", "51820"),
];

/// Non-default values that also match Tartan's behavior.
const HONORED: [(&str, &str); 3] = [
    ("serviceLoopPrevention", "\"Disabled\""),
    ("defaultEndpointToHostAction", "\"Accept\""),
    ("defaultEndpointToHostAction", "\"Return\""),
];

/// Advice on what to use instead of an unsupported setting, by the prefix of the setting's name.
const ADVICE: [(&str, &str); 15] = [
    ("failsafe", "did you mean failsafeInboundHostPorts or failsafeOutboundHostPorts?"),
    ("wireguard", "set `encryption: required` in the ClusterNetwork"),
    ("ipsec", "set `encryption: required` in the ClusterNetwork"),
    (
        "defaultEndpointToHostAction",
        "pods reach their node unless an egress policy denies it; write such a policy",
    ),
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
    ("flowLogs", "run `tartan flows`"),
];

/// Returns true if a FelixConfiguration's value is known to be Calico's default.
pub fn is_felix_default(key: &str, value: &Value) -> bool {
    is_listed(&DEFAULTS, key, value)
}

fn is_listed(values: &[(&str, &str)], key: &str, value: &Value) -> bool {
    values.iter().any(|(name, text)| *name == key && value.to_string().eq_ignore_ascii_case(text))
}

/// Returns advice for an unsupported setting, or `None` if Tartan already behaves as the value specifies.
pub(super) fn advice(key: &str, value: &Value) -> Option<&'static str> {
    // Empty values count as unset, except for failsafe ports, where an empty list removes the default ports.
    let is_unset = value.is_null()
        || !key.starts_with("failsafe") && ["0", "\"\"", "[]"].contains(&value.to_string().as_str());
    // Turning a feature off needs no warning, because Tartan lacks these features anyway. VXLAN is the exception.
    let is_switch = key.contains("Enabled")
        && !key.starts_with("vxlan")
        && !DEFAULTS.iter().any(|(name, _)| *name == key);
    let is_off = is_switch && (*value == false || value == "Disabled");
    if SUPPORTED.contains(&key)
        || is_unset
        || is_off
        || is_felix_default(key, value)
        || is_listed(&HONORED, key, value)
    {
        return None;
    }
    let known = ADVICE.iter().find(|(begin, _)| key.starts_with(begin));
    Some(known.map_or(
        "Tartan reads only the failsafe ports and serviceLoopPrevention of a FelixConfiguration",
        |(_, advice)| advice,
    ))
}
