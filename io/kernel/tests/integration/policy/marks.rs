//! Tests that old epochs are cleared from conntrack marks before their numbers are reused.

use std::fs;

use tartan_dataplane::policy::Direction::Ingress;
use tartan_dataplane::policy::Epoch;
use tartan_kernel::netns;

use super::fixtures::{
    CLIENT, Flow, SERVER, Topology, binding, create_all, identity, local_pod, member, nft, peer_set,
    policy_table,
};
use crate::common::{apply_ok, change, remove};

/// Returns the conntrack marks of all UDP connections on the router.
fn marks(net: &Topology) -> Vec<u32> {
    let read = || fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap();
    let text = netns::run_in(net.router.fd(), read).unwrap();
    let mark = |line: &str| {
        let mark = line.split(' ').find_map(|word| word.strip_prefix("mark="))?;
        line.contains(" udp ").then(|| mark.parse().unwrap())
    };
    text.lines().filter_map(mark).collect()
}

fn rows(epoch: u64) -> Vec<tartan_dataplane::Row> {
    let mut rows = vec![policy_table(epoch), peer_set(1, Ingress, &[]), identity(3, Ingress, &[], 1)];
    rows.extend(CLIENT.map(|client| member(1, client)));
    rows.extend(SERVER.map(|server| binding(Ingress, server, 3)));
    rows.extend(SERVER.map(local_pod));
    rows.sort_by_key(|row| row.key());
    rows
}

#[test]
fn old_marks_are_cleared_before_epochs_are_reused() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    apply_ok(&mut kernel, &create_all(&rows(0)));
    // Set mark bits as another program would. They must be preserved.
    let (added, text) = nft(&net.router, &["add", "table", "inet", "others"]);
    assert!(added, "{text}");
    let chain = "add chain inet others post { type filter hook postrouting priority 0; }";
    let rule = "add rule inet others post meta l4proto udp ct mark set ct mark or 0x80000005";
    for line in [chain, rule] {
        let (added, text) = nft(&net.router, &line.split(' ').collect::<Vec<_>>());
        assert!(added, "{text}");
    }
    let flows = |count: usize| -> Vec<Flow> {
        (0..count)
            .map(|number| {
                let family = number % 2;
                let mut flow = Flow::new(&net, CLIENT[family], SERVER[family], 7);
                assert!(flow.passes());
                flow
            })
            .collect()
    };
    let first = Epoch::of(0).mark() | 0x8000_0005;
    let mut before = flows(4);
    let count_marked = |mark: u32| marks(&net).iter().filter(|found| **found == mark).count();
    assert_eq!(count_marked(first), 4, "{:x?}", marks(&net));
    // When the epoch leaves the lower half of its range, the marks of that half stay until the epoch re-enters it.
    let (upper, lower) = (0x4000, 5);
    apply_ok(&mut kernel, &[change(&policy_table(0), &policy_table(upper))]);
    let after = flows(2);
    assert_eq!(count_marked(Epoch::of(upper).mark() | 0x8000_0005), 2);
    assert_eq!(count_marked(first), 4);
    apply_ok(&mut kernel, &[change(&policy_table(upper), &policy_table(upper + 1))]);
    assert_eq!(count_marked(first), 4);
    apply_ok(&mut kernel, &[change(&policy_table(upper + 1), &policy_table(lower))]);
    assert_eq!(count_marked(first), 0);
    assert_eq!(count_marked(0x8000_0005), 4, "{:x?}", marks(&net));
    assert_eq!(count_marked(Epoch::of(upper).mark() | 0x8000_0005), 2);
    // The connections whose marks were cleared are evaluated again, and get the current epoch.
    assert!(before.iter_mut().all(Flow::passes));
    assert_eq!(count_marked(Epoch::of(lower).mark() | 0x8000_0005), 4);
    // Recreating the table clears the epoch from all marks.
    apply_ok(&mut kernel, &[remove(policy_table(lower))]);
    let without: Vec<_> = rows(upper).into_iter().filter(|row| *row != member(1, CLIENT[0])).collect();
    apply_ok(&mut kernel, &create_all(&without));
    assert!(marks(&net).iter().all(|mark| mark & 0x7fff_0000 == 0), "{:x?}", marks(&net));
    drop(after);
    for (number, flow) in before.iter_mut().enumerate() {
        assert!(if number % 2 == 0 { flow.is_cut() } else { flow.passes() });
    }
}
