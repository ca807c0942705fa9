//! The names of a lab's network namespaces and files. These names alone are enough to find everything that belongs to a lab.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tartan_model::{NodeName, PodName};
use thiserror::Error;

/// The directory that holds the files of all labs.
pub const DIRECTORY: &str = tartan_rpc::LABS;
/// Maximum length of a lab name or node name in bytes. The path of an agent's socket must fit in 107 bytes (unix(7)).
pub const MAX_LABEL: usize = 32;
/// The prefix of the names of all lab network namespaces.
const PREFIX: &str = "tartan-";
/// Names that nodes cannot use: the namespaces that every lab has, and the directory of the lab's store.
const RESERVED: [&str; 3] = [WIRE, OUTSIDE, "store"];
/// The namespace that simulates the network between the nodes.
pub const WIRE: &str = "wire";
/// The namespace that simulates an external host beyond the lab's router.
pub const OUTSIDE: &str = "outside";

/// The error for an invalid lab name or node name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LabelError {
    /// The name is not a DNS label, or is too long.
    #[error(
        "{0:?} is not a valid name for a lab or node: use at most {MAX_LABEL} lower-case letters, digits and '-', \
         beginning and ending with a letter or digit"
    )]
    Label(String),
    /// The name is reserved in every lab.
    #[error("{0:?} is reserved in every lab; choose another node name")]
    Reserved(String),
}

/// The name of a lab: a DNS label of at most [`MAX_LABEL`] bytes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LabName(String);

/// The name of a node in a lab: a DNS label of at most [`MAX_LABEL`] bytes that is not a reserved name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LabNode(String);

/// The role of a network namespace in a lab.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// The network between the nodes, or the host beyond the router.
    Infrastructure,
    Node(String),
    Pod(PodName),
}

impl LabName {
    /// Returns the name of the network namespace of a node, or of [`WIRE`] or [`OUTSIDE`].
    pub fn netns(&self, node: &str) -> String {
        format!("{}{node}", self.netns_prefix())
    }

    /// Returns the name of a pod's network namespace.
    pub fn pod_netns(&self, pod: &PodName) -> String {
        format!("{}{}_{}", self.netns_prefix(), pod.namespace, pod.name)
    }

    /// Returns the role of the namespace `netns`, or `None` if it does not belong to this lab.
    pub fn place(&self, netns: &str) -> Option<Place> {
        let rest = netns.strip_prefix(&self.netns_prefix())?;
        Some(match rest.split_once('_') {
            None if [WIRE, OUTSIDE].contains(&rest) => Place::Infrastructure,
            None => Place::Node(rest.into()),
            Some((namespace, name)) => {
                Place::Pod(PodName { namespace: namespace.parse().ok()?, name: name.parse().ok()? })
            }
        })
    }

    /// Returns the lab that a network namespace belongs to, based on the namespace's name.
    pub fn of_netns(netns: &str) -> Option<LabName> {
        let (lab, _) = netns.strip_prefix(PREFIX)?.split_once('_')?;
        lab.parse().ok()
    }

    /// Returns the directory of the lab's files.
    pub fn directory(&self) -> PathBuf {
        Path::new(DIRECTORY).join(&self.0)
    }

    /// Returns the path of the `resolv.conf` for commands in pods. Only the demo has this file.
    pub(crate) fn resolv_conf(&self) -> PathBuf {
        self.directory().join("resolv.conf")
    }

    /// Returns the paths of a node's files.
    pub fn files(&self, node: &LabNode) -> NodeFiles {
        NodeFiles(self.directory().join(&node.0))
    }

    /// Returns the prefix of this lab's namespace names. It ends with an underscore, which lab names cannot contain, so labs
    /// `a` and `a-b` never share a namespace name.
    fn netns_prefix(&self) -> String {
        format!("{PREFIX}{}_", self.0)
    }
}

impl LabNode {
    /// Returns the default name of a node: `n1`, `n2`, and so on.
    pub fn numbered(number: u32) -> LabNode {
        LabNode(format!("n{number}"))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name as the agent's [`NodeName`].
    pub fn node_name(&self) -> Option<NodeName> {
        self.0.parse().ok()
    }
}

/// The paths of a node's files.
#[derive(Debug, Clone)]
pub struct NodeFiles(PathBuf);

impl NodeFiles {
    /// Returns the directory that holds all the node's files.
    pub fn directory(&self) -> &Path {
        &self.0
    }

    /// Returns the path of the agent's socket.
    pub fn socket(&self) -> PathBuf {
        self.0.join("tartand.sock")
    }

    /// Returns the path of the agent's configuration file.
    pub fn config(&self) -> PathBuf {
        self.0.join("tartand.toml")
    }

    /// Returns the path of the agent's log.
    pub fn log(&self) -> PathBuf {
        self.0.join(tartan_rpc::LAB_LOG)
    }

    /// Returns the path of the agent's PID file.
    pub fn pid(&self) -> PathBuf {
        self.0.join("tartand.pid")
    }

    /// Returns the path of the file that counts the node's reboots.
    pub fn boots(&self) -> PathBuf {
        self.0.join("boots")
    }

    /// Returns the agent's state directory, which persists across restarts.
    pub fn state(&self) -> PathBuf {
        self.0.join("state")
    }

    /// Returns the path of the CNI configuration list.
    pub fn conflist(&self) -> PathBuf {
        self.0.join("cni/net.d/10-tartan.conflist")
    }

    /// Returns the directory of CNI plugins.
    pub fn plugins(&self) -> PathBuf {
        self.0.join("cni/bin")
    }
}

/// Implements parsing and formatting for lab names and node names.
macro_rules! label {
    ($($name:ident, $reserved:expr;)*) => {$(
        impl FromStr for $name {
            type Err = LabelError;
            fn from_str(text: &str) -> Result<Self, LabelError> {
                check(text)?;
                let reserved: &[&str] = &$reserved;
                if reserved.contains(&text) {
                    return Err(LabelError::Reserved(text.into()));
                }
                Ok(Self(text.into()))
            }
        }
        impl TryFrom<String> for $name {
            type Error = LabelError;
            fn try_from(text: String) -> Result<Self, LabelError> {
                text.parse()
            }
        }
        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.0
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
    )*};
}
label! { LabName, []; LabNode, RESERVED; }

fn check(text: &str) -> Result<(), LabelError> {
    let fits = (1..=MAX_LABEL).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-');
    if fits { Ok(()) } else { Err(LabelError::Label(text.chars().take(64).collect())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lab(name: &str) -> LabName {
        name.parse().unwrap()
    }

    #[test]
    fn labs_with_a_common_name_prefix_do_not_share_namespaces() {
        assert_eq!(lab("a").place("tartan-a-b_n1"), None);
        assert_eq!(lab("a").place("tartan-a_n1"), Some(Place::Node("n1".into())));
        assert_eq!(LabName::of_netns("tartan-a-b_n1"), Some(lab("a-b")));
        assert_eq!(LabName::of_netns("tartan-host-try"), None);
    }

    #[test]
    fn namespace_names_identify_their_role() {
        let pod: PodName = "default/p1".parse().unwrap();
        assert_eq!(lab("x").place(&lab("x").pod_netns(&pod)), Some(Place::Pod(pod)));
        assert_eq!(lab("x").place("tartan-x_wire"), Some(Place::Infrastructure));
    }

    #[test]
    fn invalid_and_reserved_names_are_rejected() {
        let long = "a".repeat(MAX_LABEL + 1);
        for text in ["", "a_b", "A", "-a", "a-", "a.b", "../x", &long] {
            assert!(text.parse::<LabName>().is_err(), "{text}");
        }
        assert_eq!("wire".parse::<LabNode>(), Err(LabelError::Reserved("wire".into())));
    }

    #[test]
    fn the_longest_names_leave_room_for_the_socket() {
        let long = "a".repeat(MAX_LABEL);
        let socket = lab(&long).files(&long.parse().unwrap()).socket();
        assert!(socket.as_os_str().len() <= 107);
    }
}
