//! Ownership marks: the link names, aliases and protocol number that distinguish Tartan's kernel objects from all
//! others.

use nix::sys::utsname::uname;
use tartan_model::IfName;

/// The protocol number that marks Tartan's routes, neighbor entries and addresses on a node's loopback interface
/// (`rtm_protocol`, `NDA_PROTOCOL`, `IFA_PROTO`).
pub const PROTOCOL: u8 = 116;
/// The index of the loopback interface in every namespace (include/net/flow.h, `LOOPBACK_IFINDEX`).
pub(crate) const LOOPBACK: u32 = 1;

/// The prefix of the alias of every link that Tartan creates.
const ALIAS_PREFIX: &str = "tartan";
/// The full alias prefixes, which precede the pod or network name. A link with such an alias belongs to Tartan even
/// after it has been renamed.
const FULL_ALIAS_PREFIXES: [&str; 2] = ["tartan pod ", "tartan network "];

/// Determines which links belong to Tartan.
///
/// Routes, neighbor entries and a node's loopback addresses are marked with [`PROTOCOL`] instead. Other addresses and
/// FDB entries belong to Tartan if their link does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Marks {
    /// On a node, Tartan owns links that have one of its names *and* an alias starting with `tartan`. It also owns
    /// links of any other name whose alias names a Tartan pod or network.
    Node,
    /// In a pod, Tartan owns only the link with this name.
    Pod(IfName),
}

impl Marks {
    /// Returns true if a link with this name and alias belongs to Tartan.
    pub fn is_ours(&self, name: &IfName, alias: &str) -> bool {
        match self {
            Marks::Pod(ours) => ours == name,
            Marks::Node if is_node_name(name.as_str()) => alias.starts_with(ALIAS_PREFIX),
            Marks::Node => FULL_ALIAS_PREFIXES.iter().any(|prefix| alias.starts_with(prefix)),
        }
    }

    /// Returns true if Tartan uses this link name. Ignores the alias, which is set only after a link is created.
    pub(crate) fn is_our_name(&self, name: &IfName) -> bool {
        match self {
            Marks::Node => is_node_name(name.as_str()),
            Marks::Pod(ours) => ours == name,
        }
    }
}

/// Returns true for the link names that Tartan uses on a node: `tartan.VNI`, `tart6.VNI`, `tartanN`, `tartan-sl`,
/// `tartan-l2`, `tartan-wg`, or `tt` followed by 12 hexadecimal digits.
fn is_node_name(name: &str) -> bool {
    let number = |rest: &str| !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_digit());
    let numbered = |prefix: &&str| name.strip_prefix(*prefix).is_some_and(number);
    ["tartan.", "tart6.", "tartan"].iter().any(numbered)
        || [IfName::SLEEVE, IfName::SEGMENT, IfName::WIREGUARD].iter().any(|device| device.as_str() == name)
        || is_pod_link_name(name)
}

/// Returns true if this is the name of the host end of a pod's veth pair.
pub(crate) fn is_pod_link_name(name: &str) -> bool {
    name.strip_prefix("tt")
        .is_some_and(|rest| rest.len() == 12 && rest.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')))
}

/// Returns true if the kernel stores a protocol number with each address (`IFA_PROTO`, since Linux 5.18).
pub fn supports_address_protocol() -> bool {
    uname().is_ok_and(|system| is_at_least(&system.release().to_string_lossy(), (5, 18)))
}

/// Returns true if a kernel release such as `6.1.0-18-amd64` is at least the given major and minor version.
fn is_at_least(release: &str, minimum: (u32, u32)) -> bool {
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit()).map(str::parse);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) >= minimum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_are_compared_numerically() {
        for (release, expected) in [
            ("5.18.0\n", true),
            ("5.18", true),
            ("6.1.0-18-amd64", true),
            ("5.15.0-91-generic", false),
            ("5.4.0", false),
            ("4.19.0", false),
            ("6", false),
            ("", false),
        ] {
            assert_eq!(is_at_least(release, (5, 18)), expected, "{release}");
        }
    }

    fn is_ours(name: &str, alias: &str) -> bool {
        Marks::Node.is_ours(&name.parse().unwrap(), alias)
    }

    #[test]
    fn link_ownership_depends_on_name_and_alias() {
        let others = ["tartan0", "tartan-sl", "tartan-l2", "tartan-wg", "tt0123456789ab"];
        for name in ["tartan.1", "tartan.16777215", "tart6.7"].into_iter().chain(others) {
            assert!(is_ours(name, "tartan: a pod"), "{name}");
            assert!(!is_ours(name, ""), "{name}");
            assert!(!is_ours(name, "a tartan"), "{name}");
        }
        for name in ["eth0", "tartan.", "tartan", "tartan-s", "tt0123456789AB", "tt0123", "tart6", "tartan.x"]
        {
            assert!(!is_ours(name, "tartan"), "{name}");
            assert!(
                is_ours(name, "tartan pod default/p1") && is_ours(name, "tartan network default"),
                "{name}"
            );
        }
    }
}
