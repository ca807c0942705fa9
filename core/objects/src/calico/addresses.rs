//! The annotations by which Calico gives a pod, or all pods of a namespace, certain addresses.

use tartan_model::Family;

use crate::meta::Annotations;

/// What the annotations of a Pod or a Namespace say about addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressAnnotations {
    /// The pools that IPv4 addresses are from, by name or range; any unless given.
    pub ipv4_pools: Option<Vec<String>>,
    /// The pools that IPv6 addresses are from, by name or range; any unless given.
    pub ipv6_pools: Option<Vec<String>>,
    /// The pod's addresses. Those of a namespace mean nothing.
    pub addresses: Vec<String>,
}

impl AddressAnnotations {
    /// Reads them from all annotations; None if there are none. As in Calico an empty one counts as absent: templates leave
    /// them behind.
    pub(crate) fn of(all: &Annotations) -> Option<Box<AddressAnnotations>> {
        let written = |text: &Option<String>| text.as_deref().filter(|text| !text.is_empty()).map(list);
        let read = AddressAnnotations {
            ipv4_pools: written(&all.ipv4_pools),
            ipv6_pools: written(&all.ipv6_pools),
            addresses: written(&all.ip_addrs).unwrap_or_default(),
        };
        (read != AddressAnnotations::default()).then(|| Box::new(read))
    }

    /// The pools that addresses of a family are from; any if None.
    pub fn pools(&self, family: Family) -> Option<&[String]> {
        match family {
            Family::Ipv4 => self.ipv4_pools.as_deref(),
            Family::Ipv6 => self.ipv6_pools.as_deref(),
        }
    }
}

/// Reads a list in JSON. Any other text is its only entry: a pod must not get just any address because of a mistake.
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
    fn an_empty_annotation_says_nothing() {
        let [ipv4_pools, ip_addrs] = [(); 2].map(|()| Some(String::new()));
        let empty = Annotations { ipv4_pools, ip_addrs, ..Annotations::default() };
        assert_eq!(AddressAnnotations::of(&empty), None);
        let of_one = Annotations { ipv6_pools: Some("rack-1".into()), ..empty };
        let pools = Family::ALL.map(|family| AddressAnnotations::of(&of_one)?.pools(family).map(<[_]>::len));
        assert_eq!(pools, [None, Some(1)]);
    }
}
