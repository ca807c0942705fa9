//! Generates random desired states that are valid: `KernelState::apply_step` accepts their rows, starting from an empty state.

use tartan_dataplane::*;
use tartan_model::Mtu;

use crate::rows::{self, Dice};

/// Generates a desired state. Each group of 12 random bytes yields at most one link, one dependent row and one nftables row.
pub(crate) fn want(dice: &[[u8; 12]], pods: NetnsToken) -> Rows {
    let mut links: Vec<Link> = dice.iter().step_by(4).map(|thrown| link(thrown, pods)).collect();
    // Bridges come first, because a master must exist before its ports.
    links.sort_by_key(|link| link.kind != LinkKind::Bridge);
    let mut host = KernelState::default();
    let mut want: Rows = links.into_iter().map(Row::Link).filter(|row| try_create(&mut host, row)).collect();
    let names: Vec<_> = host.rows.iter().filter_map(rows::link_name).collect();
    let mut standing: Vec<Row> =
        dice.iter().map(|thrown| rows::standing(&mut Dice::new(thrown), &names)).collect();
    standing.retain(|row| !is_ipv6_host_address(row));
    standing.sort_by_key(Row::key);
    want.extend(standing.into_iter().filter(|row| try_create(&mut host, row)));
    // Sorting puts the ruleset, if there is one, before its set elements.
    let mut filter: Vec<Row> =
        dice.iter().skip(1).step_by(3).map(|thrown| rows::filter(&mut Dice::new(thrown))).collect();
    filter.sort_by_key(Row::key);
    want.extend(filter.into_iter().filter(|row| try_create(&mut host, row)));
    // Drop rows that are accepted but not stored as requested, such as an address that keeps its old prefix length, or a
    // forwarding entry on a bridge.
    want.retain(|row| host.rows.get(&row.key()).is_some_and(|found| row.matches(found)));
    want.retain(|row| !matches!(row, Row::Route(_)) || can_come_last(&host, row));
    want
}

/// Generates a link whose MTU is large enough for IPv6. If IPv6 were re-enabled later, the kernel would add an address
/// asynchronously.
fn link(thrown: &[u8], pods: NetnsToken) -> Link {
    let link = rows::link(&mut Dice::new(thrown), pods);
    Link { mtu: link.mtu.max(Mtu::IPV6_MIN), ..link }
}

/// Returns true for a /128 address. These are excluded so that each IPv6 address has only one prefix length. To change the
/// length, the address must be deleted and created again, and nothing requests that until the next full read of the kernel.
fn is_ipv6_host_address(row: &Row) -> bool {
    matches!(row, Row::Address(row) if row.address.length() == 128)
}

/// Returns true if the route can be created after all other rows. The kernel may reject a next hop because of another route
/// (see `KernelState::apply_step`), so success can depend on the order.
fn can_come_last(host: &KernelState, route: &Row) -> bool {
    let mut host = host.clone();
    host.apply_step(&Step::Remove { row: route.clone() }).is_ok() && try_create(&mut host, route)
}

fn try_create(host: &mut KernelState, row: &Row) -> bool {
    host.rows.get(&row.key()).is_none() && host.apply_step(&Step::Create { row: row.clone() }).is_ok()
}
