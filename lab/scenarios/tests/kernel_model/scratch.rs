//! Temporary network namespaces, and helpers that compare kernel states.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};

use tartan_dataplane::{KernelState, NetnsToken, Row, Rows};
use tartan_kernel::{Kernel, Marks, Rtnl, netns};

use crate::rows::{self, name};

static NUMBER: AtomicU32 = AtomicU32::new(0);

/// A network namespace that is deleted on drop, even if the test panics.
pub(crate) struct Scratch {
    name: String,
    netns: OwnedFd,
}

impl Scratch {
    fn new() -> Scratch {
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("tartan-test-twin-{}-{number}", std::process::id());
        let netns = netns::create(&name).expect("this test makes network namespaces: run it as root");
        Scratch { name, netns }
    }

    pub(crate) fn rtnl(&self) -> Rtnl {
        Rtnl::open_in(self.netns.as_fd()).unwrap()
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.netns.as_fd()
    }

    fn kernel(&self) -> Kernel {
        Kernel::open_in(self.netns.as_fd(), Marks::Node).unwrap()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        netns::remove(&self.name).ok();
    }
}

/// A node's namespace with its loopback link up, and a second namespace for the peers of its veths.
pub(crate) struct Node {
    pub(crate) netns: Scratch,
    pub(crate) pods: Scratch,
}

impl Node {
    pub(crate) fn new() -> Node {
        let node = Node { netns: Scratch::new(), pods: Scratch::new() };
        node.netns.rtnl().set_up(&name("lo")).unwrap();
        node
    }

    /// Opens the kernel driver. Also returns the token with which the driver can put veth peers into the pods' namespace.
    pub(crate) fn hand(&self) -> (Kernel, NetnsToken) {
        let mut kernel = self.netns.kernel();
        let pods = kernel.adopt(self.pods.netns.try_clone().unwrap());
        (kernel, pods)
    }

    /// Opens a second kernel handle for verification, so that the test's reads do not affect the driver under test.
    pub(crate) fn witness(&self) -> Kernel {
        self.netns.kernel()
    }
}

/// Applies pending kernel notifications to `observed`, as the reconciler does.
pub(crate) fn follow(kernel: &mut Kernel, observed: &mut KernelState) {
    let notices = kernel.poll_events();
    for notice in notices.rows {
        observed.observe(notice);
    }
    if notices.ruleset_stale {
        observed.rows.retain(|row| !matches!(row, Row::Ruleset(_) | Row::Element(_)));
        observed.rows.extend(kernel.read_ruleset().unwrap());
    }
    if notices.policy_stale {
        observed.rows.retain(|row| !matches!(row, Row::Policy(_)));
        observed.rows.extend(kernel.read_policy().unwrap());
    }
    if notices.lost {
        *observed = kernel.read(&rows::settings(&observed.rows)).unwrap();
    } else if notices.routes_stale {
        let found = kernel.read_routes().unwrap();
        observed.rows.retain(|row| !matches!(row, Row::Route(_)));
        observed.rows.extend(found);
    }
}

/// Lists the rows that only one side has. Returns an empty string if both sides agree.
pub(crate) fn difference(left: (&str, &Rows), right: (&str, &Rows)) -> String {
    let only = |a: (&str, &Rows), b: &Rows| -> String {
        // A kernel handle cannot verify a ruleset that another handle wrote, so only its presence is compared.
        let same = |row: &Row, other: &Row| row.matches(other) || matches!(row, Row::Ruleset(_));
        let missing = a.1.iter().filter(|row| !b.get(&row.key()).is_some_and(|other| same(row, other)));
        missing.map(|row| format!("  only in {}: {row:?}\n", a.0)).collect()
    };
    only(left, right.1) + &only(right, left.1)
}
