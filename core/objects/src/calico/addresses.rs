//! Calico's annotations that choose the pools or addresses for a pod, or for all pods in a namespace.

use tartan_model::Family;

use crate::meta::Annotations;

/// The parsed address annotations of a Pod or Namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressAnnotations {
    /// The pools to take IPv4 addresses from, by name or CIDR. `None` allows any pool.
    pub ipv4_pools: Option<Vec<String>>,
    /// The pools to take IPv6 addresses from, by name or CIDR. `None` allows any pool.
    pub ipv6_pools: Option<Vec<String>>,
    /// The fixed addresses that the pod requests. Ignored on a Namespace.
    pub addresses: Vec<String>,
}

impl AddressAnnotations {
    /// Parses the address annotations, or returns `None` if there are none. As in Calico, an empty annotation counts as
    /// absent, because templates often produce empty values.
    pub(crate) fn of(all: &Annotations) -> Option<Box<AddressAnnotations>> {
        let written = |text: &Option<String>| text.as_deref().filter(|text| !text.is_empty()).map(list);
        let read = AddressAnnotations {
            ipv4_pools: written(&all.ipv4_pools),
            ipv6_pools: written(&all.ipv6_pools),
            addresses: written(&all.ip_addrs).unwrap_or_default(),
        };
        (read != AddressAnnotations::default()).then(|| Box::new(read))
    }

    /// Returns the allowed pools for an address family, or `None` if any pool is allowed.
    pub fn pools(&self, family: Family) -> Option<&[String]> {
        match family {
            Family::Ipv4 => self.ipv4_pools.as_deref(),
            Family::Ipv6 => self.ipv6_pools.as_deref(),
        }
    }
}

/// Parses a JSON list of strings. Any other text becomes a list with that single entry, so that a typo does not give
/// the pod an address from an arbitrary pool.
fn list(text: &str) -> Vec<String> {
    serde_json::from_str(text).unwrap_or_else(|_| vec![text.to_owned()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_written_as_json() {
        assert_eq!(list(r#"["rack-1", "10.7.0.0/16"]"#), ["rack-1", "10.7.0.0/16"]);
        assert_eq!(list("rack-1"), ["rack-1"]);
        assert_eq!(list("[rack-1]"), ["[rack-1]"]);
    }

    #[test]
    fn an_empty_annotation_counts_as_absent() {
        let [ipv4_pools, ip_addrs] = [(); 2].map(|()| Some(String::new()));
        let empty = Annotations { ipv4_pools, ip_addrs, ..Annotations::default() };
        assert_eq!(AddressAnnotations::of(&empty), None);
        let of_one = Annotations { ipv6_pools: Some("rack-1".into()), ..empty };
        let pools = Family::ALL.map(|family| AddressAnnotations::of(&of_one)?.pools(family).map(<[_]>::len));
        assert_eq!(pools, [None, Some(1)]);
    }
}
