//! Generates the router configuration for BIRD 2.

use tartan_model::Family;

use super::{Group, MAX_PREFIXES, MULTIHOP, PASSWORD, Router};

/// Short retry timers. With its defaults, BIRD rejects a node for a minute after a session failure.
const RETRY_TIMERS: &str = "error wait time 1, 3; connect retry time 3;";

/// Filter statement that makes BIRD prefer other nodes over one that is shutting down gracefully (RFC 8326). FRR does this by
/// default.
const DRAIN: &str = "if (65535, 0) ~ bgp_community then bgp_local_pref = 0;";

pub(super) fn text(router: &Router) -> String {
    let mut text = String::from("# Sessions with the nodes of a Tartan cluster: append this to bird.conf.\n");
    for (family, ranges) in router.families() {
        let ranges: Vec<String> = ranges.iter().map(|range| format!("{range}+")).collect();
        text += &format!("define tartan_{family} = [ {} ];\n", ranges.join(", "));
    }
    if router.groups.iter().any(|group| group.terms.bfd) {
        text += "# BIRD allows only one protocol bfd: if you already have one, add this interface to \
         it.\nprotocol bfd { interface \"*\" { interval 200 ms; multiplier 3; }; }\n";
    }
    for (number, group) in (1..).zip(&router.groups) {
        let template = format!("tartan_{number}");
        text += &format!("template bgp {template} {{\n{}}}\n", settings(router, group));
        for (name, address) in &group.nodes {
            // BIRD protocol names may contain only letters, digits and underscores.
            let protocol = address.to_string().replace(['.', ':'], "_");
            text += &format!(
                "protocol bgp tartan_{protocol} from {template} {{ description \"{name}\"; neighbor {address} as {}; }}\n",
                group.terms.node_as
            );
        }
    }
    text
}

fn settings(router: &Router, Group { terms, .. }: &Group) -> String {
    // Without `direct`, BIRD treats iBGP sessions as multihop.
    let (comment, distance) = match terms.is_multihop {
        true => (format!("  # {MULTIHOP}\n"), format!("multihop {}", terms.ttl_security.unwrap_or(64))),
        false => (String::new(), "direct".into()),
    };
    let mut text =
        format!("{comment}  local {} as {}; {distance};\n  {RETRY_TIMERS}\n", terms.router, router.asn);
    if let Some(file) = terms.password_file() {
        text +=
            &format!("  # Nodes read the password from {}.\n  password \"{PASSWORD}\";\n", file.display());
    }
    if terms.ttl_security.is_some() {
        text += "  ttl security on;\n";
    }
    if terms.bfd {
        text += "  bfd graceful;\n";
    }
    if let Some(role) = terms.role {
        text += &format!("  local role {};\n", role.to_string().replace('-', "_"));
    }
    for (family, _) in router.families() {
        let extended =
            if terms.ipv4_by_ipv6 && family == Family::Ipv4 { " extended next hop on;" } else { "" };
        text += &format!(
            "  {family} {{\n    import filter {{ {DRAIN} if net ~ tartan_{family} then accept; reject; }};\n    \
             receive limit {MAX_PREFIXES} action restart;\n    \
             export where net !~ tartan_{family}; next hop self;{extended}\n  }};\n"
        );
    }
    text
}
