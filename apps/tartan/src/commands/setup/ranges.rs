//! Checks new pools against the address ranges that this machine already uses.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use tartan_kernel::Kernel;
use tartan_model::{Cidr, Pool};

use crate::input::prompt::Prompt;
use crate::input::usage::Usage;
use crate::output::say;

/// Fails if a pool overlaps the subnet of an interface other than Tartan's. Either the pods or the hosts in that subnet would
/// be unreachable.
pub(super) fn check(pools: &[Pool]) -> Result<()> {
    for interface in getifaddrs().context("cannot list this machine's addresses")? {
        let is_ours = ["tartan", "tart6", "tt"].iter().any(|ours| interface.interface_name.starts_with(ours));
        let (address, mask) =
            (interface.address.as_ref().and_then(ip), interface.netmask.as_ref().and_then(ip));
        let Some(range) =
            address.zip(mask).and_then(|(address, mask)| Cidr::containing(address, length(mask)))
        else {
            continue;
        };
        if let Some(pool) = pools.iter().find(|pool| !is_ours && pool.cidr().overlaps(&range)) {
            let name = interface.interface_name;
            let message = format!("range {pool} overlaps {range} of {name}: choose another with --pool CIDR");
            return Err(Usage(message).into());
        }
    }
    Ok(())
}

/// Returns true if no interface and no route of this machine overlaps these ranges.
pub(super) fn are_unused(ranges: &[Cidr]) -> bool {
    let pools: Vec<Pool> = ranges.iter().filter_map(|range| Pool::new(*range, None).ok()).collect();
    let routes = Kernel::read_foreign_routes(ranges).unwrap_or_default();
    check(&pools).is_ok() && !routes.iter().any(|route| ranges.iter().any(|range| route.dst.overlaps(range)))
}

/// Warns if a pool overlaps one of this machine's routes, such as a corporate VPN route. On a terminal, also asks for
/// confirmation.
pub(super) fn confirm_routes(pools: &[Pool], prompt: Prompt) -> Result<()> {
    let pools: Vec<Cidr> = pools.iter().map(Pool::cidr).collect();
    // Ignore errors: reading the kernel's state needs privileges that a member of the agent's group may lack. The agent also
    // warns about overlaps.
    let routes = Kernel::read_foreign_routes(&pools).unwrap_or_default();
    let overlap =
        pools.iter().find_map(|pool| Some((pool, routes.iter().find(|route| route.dst.overlaps(pool))?)));
    let Some((pool, route)) = overlap else { return Ok(()) };
    say(format_args!(
        "warning: range {pool} overlaps this machine's route to {route}; choose another with --pool CIDR"
    ));
    prompt.confirm(|| Some(format!("This machine will no longer reach other hosts in {pool}.")))
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| SocketAddr::V4((*address).into()));
    let ipv6 = || address.as_sockaddr_in6().map(|address| SocketAddr::V6((*address).into()));
    Some(ipv4.or_else(ipv6)?.ip())
}

fn length(mask: IpAddr) -> u8 {
    let ones = match mask {
        IpAddr::V4(mask) => mask.to_bits().count_ones(),
        IpAddr::V6(mask) => mask.to_bits().count_ones(),
    };
    u8::try_from(ones).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_that_an_interface_has_is_refused() {
        let pool = |range: &str| [Pool::new(range.parse().unwrap(), None).unwrap()];
        let refused = check(&pool("127.0.0.0/16")).unwrap_err();
        assert!(
            refused.to_string().starts_with("range 127.0.0.0/16 overlaps 127.0.0.0/8 of lo"),
            "{refused}"
        );
        check(&pool("198.18.0.0/16")).unwrap();
    }
}
