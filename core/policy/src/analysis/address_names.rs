//! Display names for sample addresses. The analysis evaluates one address per range, but its output should show the
//! range.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, Family};

use super::Survey;
use crate::engine::Key;
use crate::form::Policy;

/// Maps a sample address, as text, to the range that it represents.
pub type AddressNames = BTreeMap<String, String>;

/// Display name for addresses outside all ranges that the policies mention.
const OUTSIDE: &str = "outside";

/// Returns a display name for each party that is a bare address without an endpoint. The name is the smallest enclosing
/// range that a rule or network set mentions, or `outside`.
pub fn name_sample_addresses<K: Key>(surveys: &[&Survey<'_, K>]) -> AddressNames {
    let engines = || surveys.iter().map(|survey| survey.rulebook.engine());
    let rules = engines().flat_map(|engine| engine.enforced_policies()).flat_map(Policy::all_rules);
    let remotes = rules.flat_map(|rule| rule.own.iter().chain(rule.peers.iter().flatten()));
    let nets = remotes.flat_map(|remote| remote.nets.iter().flatten().chain(&remote.not_nets)).copied();
    // Skip the sets that hold Service backends, because those addresses belong to pods.
    let sets = engines().flat_map(|engine| engine.sets()).filter(|set| set.backends.is_none());
    let ranges: BTreeMap<IpAddr, IpAddr> = sets.flat_map(|set| set.addresses.iter()).collect();
    let of_sets = ranges.iter().filter_map(|(first, last)| Cidr::between(*first, *last));
    let nets: BTreeSet<Cidr> = nets.chain(of_sets).collect();
    let display_name = |address: IpAddr| {
        let around = (1..=Family::of(address).bits()).rev();
        let mut around = around.filter_map(|length| Cidr::containing(address, length));
        if let Some(net) = around.find(|net| nets.contains(net)) {
            return net.to_string();
        }
        let range = ranges.range(..=address).next_back().filter(|(_, last)| address <= **last);
        range.map_or_else(|| OUTSIDE.to_owned(), |(first, last)| format!("{first}-{last}"))
    };
    let parties = surveys.iter().flat_map(|survey| survey.parties);
    let addresses = parties.filter_map(|party| party.name.parse::<IpAddr>().ok());
    let addresses = addresses.chain(super::samples::more_addresses(surveys));
    let samples =
        addresses.filter(|address| engines().all(|engine| engine.endpoints_at(*address).next().is_none()));
    samples.map(|address| (address.to_string(), display_name(address))).collect()
}
