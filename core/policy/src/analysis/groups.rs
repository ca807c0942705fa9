//! Groups pods and addresses that no rule distinguishes, so that the analysis evaluates only one member of each group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hashbrown::HashMap;
use tartan_model::Family;

use super::budget::TooLarge;
use super::{EvaluatedEnds, Party, Survey};
use crate::engine::Key;
use crate::rulebook::AddressSignature;

/// The groups of all parties in one address family. If several policy sets (surveys) are compared, the members of a
/// group are indistinguishable in every one of them.
pub(super) struct Groups<'a> {
    all: Vec<Group<'a>>,
    /// Maps a survey's index and a node's primary address to the index of the node's group.
    nodes: HashMap<(usize, IpAddr), usize>,
}

/// Parties that no rule distinguishes. Each node forms its own group, because traffic between a node and its own pods
/// is treated specially.
pub(super) struct Group<'a> {
    pub(super) kind: Kind,
    /// The node's name, if this is a node's group.
    pub(super) node: Option<&'a str>,
    members: Vec<Member<'a>>,
}

/// The kind of party that a group contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Kind {
    Pod,
    /// A node, or a node's address on an additional link.
    Node,
    /// Sample addresses, each of which represents a range.
    Address,
}

struct Member<'a> {
    name: &'a str,
    /// The member's addresses, one entry per survey.
    addresses: Vec<MemberAddresses>,
}

/// A party's addresses in one family: the primary address that clients connect to, and the source address that it uses
/// towards pods. The two differ only for nodes.
#[derive(Debug, Clone, Copy)]
struct MemberAddresses {
    primary: IpAddr,
    source_to_pods: IpAddr,
}

/// A whole group, or a subset of its members.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subgroup {
    pub(super) group: usize,
    /// Indexes of the included members, or None for the whole group.
    members: Option<Vec<usize>>,
}

/// A set of clients and a set of servers whose connections all have the same result.
pub(super) struct SubgroupPair {
    pub(super) from: Subgroup,
    pub(super) to: Subgroup,
    /// The interned number of the result.
    pub(super) result: usize,
}

impl<'a> Groups<'a> {
    /// Groups the parties that exist in all surveys, with pod groups first. A bare address counts as existing in every
    /// survey.
    pub(super) fn of<K: Key>(surveys: &[&Survey<'a, K>], family: Family) -> Groups<'a> {
        let by_name = |survey: &&Survey<'a, K>| -> BTreeMap<&'a str, &'a Party> {
            survey.parties.iter().map(|party| (party.name.as_str(), party)).collect()
        };
        let parties_by_name: Vec<BTreeMap<&str, &Party>> = surveys.iter().map(by_name).collect();
        let mut named: BTreeMap<(Kind, &str), Option<&str>> = BTreeMap::new();
        let mut taken: BTreeSet<IpAddr> = BTreeSet::new();
        for party in surveys.iter().flat_map(|survey| survey.parties) {
            let kind = Kind::of(party);
            named.insert((kind, party.name.as_str()), party.node.as_deref());
            if kind != Kind::Address {
                taken.extend(&party.addresses);
            }
        }
        let mut groups = Groups { all: Vec::new(), nodes: HashMap::new() };
        let mut numbers: HashMap<(Vec<AddressSignature>, Kind, Option<&str>), usize> = HashMap::new();
        for ((kind, name), node) in named {
            let addresses = parties_by_name
                .iter()
                .map(|parties| member_addresses(parties.get(name).copied(), name, family));
            let Some(addresses) = addresses.collect::<Option<Vec<MemberAddresses>>>() else { continue };
            // Skip a sample address that belongs to a pod or node, because that party already represents it.
            if kind == Kind::Address && addresses.iter().any(|member| taken.contains(&member.primary)) {
                continue;
            }
            let traits = surveys.iter().zip(&addresses).flat_map(|(survey, member)| {
                let other = Some(member.source_to_pods).filter(|other| *other != member.primary);
                [Some(member.primary), other]
                    .into_iter()
                    .flatten()
                    .map(move |it| survey.rulebook.address_signature(it))
            });
            let key = (traits.collect(), kind, (kind == Kind::Node).then_some(name));
            let next = numbers.len();
            let number = *numbers.entry(key).or_insert(next);
            let member = Member { name, addresses };
            match groups.all.get_mut(number) {
                Some(group) => group.members.push(member),
                None => groups.all.push(Group { kind, node, members: vec![member] }),
            }
        }
        for (number, group) in groups.all.iter().enumerate().filter(|(_, group)| group.kind == Kind::Node) {
            let addresses = group.members.iter().flat_map(|node| node.addresses.iter().enumerate());
            groups.nodes.extend(addresses.map(|(survey, member)| ((survey, member.primary), number)));
        }
        groups
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    pub(super) fn get(&self, group: usize) -> Option<&Group<'a>> {
        self.all.get(group)
    }

    pub(super) fn is_of_kind(&self, group: usize, kind: Kind) -> bool {
        self.all.get(group).is_some_and(|group| group.kind == kind)
    }

    /// Returns the number of a subgroup's members.
    pub(super) fn size(&self, subgroup: &Subgroup) -> usize {
        let whole = || self.all.get(subgroup.group).map_or(0, |group| group.members.len());
        subgroup.members.as_ref().map_or_else(whole, Vec::len)
    }

    /// Returns a representative client address and server address for two groups. Returns None if client and server
    /// would be the same party.
    pub(super) fn address_pair(
        &self,
        client: usize,
        server: usize,
        survey: usize,
    ) -> Option<(IpAddr, IpAddr)> {
        let (from, to) = (self.all.get(client)?, self.all.get(server)?);
        let second = to.members.get(usize::from(client == server))?;
        address_pair(from, from.members.first()?, to, second, survey)
    }

    /// Splits the connections from one group to another by the results that `evaluate` returns. Results can differ
    /// within a group only if one end is a node: then it matters which pods run on that node, and which node a client
    /// runs on.
    pub(super) fn subgroup_pairs<K>(
        &self,
        client: usize,
        server: usize,
        surveys: &[&Survey<'_, K>],
        mut evaluate: impl FnMut(&[EvaluatedEnds<usize>]) -> Result<Vec<usize>, TooLarge>,
    ) -> Result<Vec<SubgroupPair>, TooLarge> {
        let Some((from, to)) = self.all.get(client).zip(self.all.get(server)) else { return Ok(Vec::new()) };
        let whole = |group| Subgroup { group, members: None };
        // Connections from a party to itself are not analyzed.
        if client == server && from.members.len() < 2 {
            return Ok(Vec::new());
        }
        if client == server || (from.kind != Kind::Node && to.kind != Kind::Node) {
            let results = evaluate(&vec![EvaluatedEnds::Both(client); surveys.len()])?.into_iter();
            return Ok(results
                .map(|result| SubgroupPair { from: whole(client), to: whole(server), result })
                .collect());
        }
        let others = if to.kind == Kind::Node { from } else { to };
        let mut by_result: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for member in 0..others.members.len() {
            let [client_member, server_member] =
                if to.kind == Kind::Node { [member, 0] } else { [0, member] };
            let ends = surveys.iter().enumerate();
            let ends =
                ends.map(|survey| self.member_ends((client, client_member), (server, server_member), survey));
            for result in evaluate(&ends.collect::<Vec<_>>())? {
                by_result.entry(result).or_default().push(member);
            }
        }
        let subgroup_pair = |(result, members): (usize, Vec<usize>)| {
            let members = Some(members).filter(|some| some.len() < others.members.len());
            let (from, to) = match to.kind {
                Kind::Node => (Subgroup { group: client, members }, whole(server)),
                Kind::Pod | Kind::Address => (whole(client), Subgroup { group: server, members }),
            };
            SubgroupPair { from, to, result }
        };
        Ok(by_result.into_iter().map(subgroup_pair).collect())
    }

    /// Returns the ends at which policy is evaluated for one client and one server. Each is given as (group index,
    /// member index).
    fn member_ends<K>(
        &self,
        (client, client_member): (usize, usize),
        (server, server_member): (usize, usize),
        (number, survey): (usize, &&Survey<'_, K>),
    ) -> EvaluatedEnds<usize> {
        let pair = || {
            let (from, to) = (self.all.get(client)?, self.all.get(server)?);
            address_pair(from, from.members.get(client_member)?, to, to.members.get(server_member)?, number)
        };
        let Some((from, to)) = pair() else { return EvaluatedEnds::Both(client) };
        match (survey.evaluated_ends)(from, to) {
            EvaluatedEnds::Neither => EvaluatedEnds::Neither,
            EvaluatedEnds::Client => EvaluatedEnds::Client,
            EvaluatedEnds::Both(seen) if seen == from => EvaluatedEnds::Both(client),
            EvaluatedEnds::Both(seen) => {
                EvaluatedEnds::Both(self.nodes.get(&(number, seen)).copied().unwrap_or(client))
            }
        }
    }

    /// Returns true if the server's policy sees the client group's own addresses, and false if the clients are
    /// masqueraded to their node's address.
    pub(super) fn is_seen<K>(&self, client: usize, server: usize, survey: (usize, &&Survey<'_, K>)) -> bool {
        let members = 0..self.all.get(client).map_or(0, |group| group.members.len());
        // A group's members are usually pods of one network, so one member represents all. Skip members that run on the
        // server node, because its ingress policy is not evaluated for them.
        let mut seen =
            members.filter_map(|member| match self.member_ends((client, member), (server, 0), survey) {
                EvaluatedEnds::Both(seen_as) => Some(seen_as == client),
                EvaluatedEnds::Neither | EvaluatedEnds::Client => None,
            });
        seen.next() == Some(true)
    }

    /// Returns the names of a group's members.
    pub(super) fn names_of(&self, group: usize) -> Vec<String> {
        self.names([&Subgroup { group, members: None }])
    }

    /// Returns the addresses of a group's members in the first survey.
    pub(super) fn addresses_of(&self, group: usize) -> impl Iterator<Item = IpAddr> {
        let members = self.all.get(group).into_iter().flat_map(|group| &group.members);
        members.filter_map(|member| Some(member.addresses.first()?.primary))
    }

    /// Returns the indexes of all groups of a kind.
    pub(super) fn of_kind(&self, kind: Kind) -> Vec<usize> {
        (0..self.count()).filter(|group| self.is_of_kind(*group, kind)).collect()
    }

    /// Returns true if the subgroup's group has exactly one member.
    pub(super) fn is_single(&self, subgroup: &Subgroup) -> bool {
        self.all.get(subgroup.group).is_some_and(|group| group.members.len() == 1)
    }

    /// Returns the sorted names of all members of these subgroups.
    pub(super) fn names<'p>(&self, subgroups: impl IntoIterator<Item = &'p Subgroup>) -> Vec<String> {
        let mut names = BTreeSet::new();
        for subgroup in subgroups {
            let members =
                self.all.get(subgroup.group).map(|group| group.members.as_slice()).unwrap_or_default();
            match &subgroup.members {
                None => names.extend(members.iter().map(|member| member.name)),
                Some(some) => names.extend(some.iter().filter_map(|it| members.get(*it)).map(|it| it.name)),
            }
        }
        names.into_iter().map(str::to_owned).collect()
    }
}

impl Group<'_> {
    /// Returns the first member's address in a survey: its source address towards pods if `to_pods` is set, otherwise
    /// its primary address.
    pub(super) fn address(&self, survey: usize, to_pods: bool) -> Option<IpAddr> {
        let member = self.members.first()?.addresses.get(survey)?;
        Some(if to_pods { member.source_to_pods } else { member.primary })
    }
}

impl Kind {
    pub(super) fn of(party: &Party) -> Kind {
        if party.node.is_some() {
            Kind::Node
        } else if party.name.parse::<IpAddr>().is_ok() {
            Kind::Address
        } else {
            Kind::Pod
        }
    }
}

fn member_addresses(party: Option<&Party>, name: &str, family: Family) -> Option<MemberAddresses> {
    let itself = name.parse::<IpAddr>().ok().filter(|_| party.is_none());
    let addresses = party.map(|party| party.addresses.as_slice()).unwrap_or_default();
    let addresses = addresses.iter().copied().chain(itself);
    let in_family: Vec<IpAddr> = addresses.filter(|address| Family::of(*address) == family).collect();
    Some(MemberAddresses { primary: *in_family.first()?, source_to_pods: *in_family.last()? })
}

fn address_pair(
    from: &Group<'_>,
    client: &Member<'_>,
    to: &Group<'_>,
    server: &Member<'_>,
    survey: usize,
) -> Option<(IpAddr, IpAddr)> {
    let (client, server) = (client.addresses.get(survey)?, server.addresses.get(survey)?);
    let to_pod = from.kind == Kind::Node && to.kind == Kind::Pod;
    Some((if to_pod { client.source_to_pods } else { client.primary }, server.primary))
}
