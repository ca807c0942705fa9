//! Steps: what can be done to a kernel, one row at a time.

use std::fmt;

use serde::Serialize;
use thiserror::Error;

use crate::nftables::TableFamily;
use crate::{Key, Row};

/// One change of one kernel object. Each can be taken again without harm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "do", rename_all = "lowercase")]
pub enum Step {
    /// Make what is not there.
    Create {
        /// The row to make.
        row: Row,
    },
    /// Make what is there, and ours, what it should be, in place.
    Change {
        /// The row as the kernel has it.
        from: Row,
        /// The row to be.
        to: Row,
    },
    /// Take away what is there, and ours.
    Remove {
        /// The row as the kernel has it.
        row: Row,
    },
}

impl Step {
    /// The key of the object that the step touches.
    pub fn key(&self) -> Key {
        match self {
            Step::Create { row } | Step::Remove { row } | Step::Change { to: row, .. } => row.key(),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Create { row } => write!(f, "+ {row}"),
            Step::Change { from, to } => write!(f, "~ {from} -> {to}"),
            Step::Remove { row } => write!(f, "- {row}"),
        }
    }
}

/// Why a kernel did not take a step.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Error)]
pub enum StepError {
    /// Something has its name, address or destination (EEXIST).
    #[error("it already exists and was not created by tartan: remove it, or change the network")]
    Exists,
    /// Another VXLAN device has its VNI and port (EEXIST).
    #[error(
        "another VXLAN device has this VNI and port, and was not created by tartan: remove it, or give the network \
         another VNI or port"
    )]
    SameTunnel,
    /// Another program has the UDP port of a VXLAN device (EADDRINUSE).
    #[error(
        "another program is using the VXLAN UDP port on this node: stop it, or give the network another port \
         (spec.vxlan.port)"
    )]
    PortTaken,
    /// The kernel does not know this kind of link, and finds no module that does (EOPNOTSUPP).
    #[error(
        "this kernel lacks the module {module}: install the package that has it (on Ubuntu \
         linux-modules-extra-$(uname -r)), or reboot if the kernel was just upgraded"
    )]
    NoModule {
        /// The module.
        module: &'static str,
    },
    /// The kernel was built without an nftables family.
    #[error("this kernel lacks {} (the nftables family {}), which {}", .0.kernel_option(), .0.as_str(), needed_by(*.0))]
    NoTableFamily(TableFamily),
    /// The object is one of IPv6, which the kernel was started without.
    #[error(
        "this node's kernel has no IPv6, and a network has IPv6 pools: reboot without ipv6.disable=1, or remove \
         these pools from the network"
    )]
    NoIpv6,
    /// The link that the object stands on is not there (ENODEV), or it is there and not of the right kind (EINVAL, EOPNOTSUPP).
    #[error("the interface does not exist or has the wrong type")]
    NoLink,
    /// The link that the object stands on is down (ENETDOWN), or a source address is not there (EINVAL).
    #[error("the interface is down or does not have the required address")]
    NotReady,
    /// The object to be changed or removed is gone; removing it again is no error.
    #[error("it no longer exists")]
    Gone,
    /// The namespace that an interface should go to is gone.
    #[error("the pod's network namespace no longer exists")]
    NoNamespace,
    /// Our nftables, or the set that an element belongs to, are not there (ENOENT).
    #[error("tartan's nftables table is missing")]
    NoRuleset,
    /// Another program has an IPsec policy with the same selector (EEXIST).
    #[error(
        "another program has an IPsec policy for packets between these nodes: remove it (ip xfrm policy), or set encryption to off"
    )]
    SameXfrmPolicy,
    /// The kernel has no ESP for this address family, or not the cipher (EPROTONOSUPPORT, ENOSYS, ENOENT).
    #[error(
        "this kernel does not support IPsec: {lacks}; it needs the modules xfrm_user, esp4, esp6 and gcm, which may be blocked on \
         purpose against vulnerabilities"
    )]
    NoEsp {
        /// What it says that it lacks.
        lacks: String,
    },
    /// Any other answer of the kernel.
    #[error("the kernel refused: {text} (errno {errno})")]
    Kernel {
        /// The error number (errno(3)).
        errno: i32,
        /// The kernel's extended acknowledgement, or the error number's text.
        text: String,
    },
}

const fn needed_by(family: TableFamily) -> &'static str {
    match family {
        TableFamily::Bridge => {
            "bridged pods need: use another kernel, or set `attachment: routed` in the network"
        }
        TableFamily::Arp => {
            "routed pods need without BPF guards: use another kernel, or set `attachment: bridge` in the network"
        }
        TableFamily::Inet => "Tartan needs: use another kernel",
    }
}
