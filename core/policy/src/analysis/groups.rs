//! Parties that no rule distinguishes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hashbrown::HashMap;
use tartan_model::Family;

use super::{AskedEnds, MOST_GROUPS, Party, Survey};
use crate::engine::Key;
use crate::rulebook::Traits;

/// Groups of parties that have addresses of a family, by the rules of one or several surveys.
pub(super) struct Groups<'a> {
    all: Vec<Group<'a>>,
    /// The groups of nodes by survey, and by the address that others call.
    nodes: HashMap<(usize, IpAddr), usize>,
    /// How many more there are.
    pub(super) left_out: u64,
}

/// Parties that no rule distinguishes. A node is alone, as it matters which pods are its own.
pub(super) struct Group<'a> {
    pub(super) kind: Kind,
    /// The node's name, if it is one.
    pub(super) node: Option<&'a str>,
    members: Vec<Member<'a>>,
}

/// What the parties of a group are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Pod,
    /// Also the address of a node on another link.
    Node,
    /// Addresses that stand for others like them.
    Address,
}

struct Member<'a> {
    name: &'a str,
    /// Its addresses in each survey.
    places: Vec<Place>,
}

/// The addresses of a party in a family.
#[derive(Debug, Clone, Copy)]
struct Place {
    called: IpAddr,
    calls_pods_with: IpAddr,
}

/// A group, or some of its members.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Part {
    pub(super) group: usize,
    /// None if all are meant.
    members: Option<Vec<usize>>,
}

/// Some of the members of two groups, of which one calls the other.
pub(super) struct Meeting {
    pub(super) from: Part,
    pub(super) to: Part,
    /// The number of what is said of their connections.
    pub(super) what: usize,
}

/// Returns how many groups an analysis leaves out, as there are more than [`MOST_GROUPS`] in a family.
pub fn groups_left_out<K: Key>(of: &Survey<'_, K>) -> u64 {
    Family::ALL.into_iter().map(|family| Groups::of(&[of], family).left_out).sum()
}

impl<'a> Groups<'a> {
    /// Groups those whom all surveys know, pods first. Every survey knows every address.
    pub(super) fn of<K: Key>(surveys: &[&Survey<'a, K>], family: Family) -> Groups<'a> {
        let by_name = |survey: &&Survey<'a, K>| -> BTreeMap<&'a str, &'a Party> {
            survey.parties.iter().map(|party| (party.name.as_str(), party)).collect()
        };
        let known: Vec<BTreeMap<&str, &Party>> = surveys.iter().map(by_name).collect();
        let mut named: BTreeMap<(Kind, &str), Option<&str>> = BTreeMap::new();
        let mut taken: BTreeSet<IpAddr> = BTreeSet::new();
        for party in surveys.iter().flat_map(|survey| survey.parties) {
            let kind = Kind::of(party);
            named.insert((kind, party.name.as_str()), party.node.as_deref());
            if kind != Kind::Address {
                taken.extend(&party.addresses);
            }
        }
        let mut groups = Groups { all: Vec::new(), nodes: HashMap::new(), left_out: 0 };
        let mut numbers: HashMap<(Vec<Traits>, Option<&str>), usize> = HashMap::new();
        for ((kind, name), node) in named {
            let places = known.iter().map(|parties| place(parties.get(name).copied(), name, family));
            let Some(places) = places.collect::<Option<Vec<Place>>>() else { continue };
            // Whoever has the address stands for it.
            if kind == Kind::Address && places.iter().any(|place| taken.contains(&place.called)) {
                continue;
            }
            let traits = surveys.iter().zip(&places).flat_map(|(survey, place)| {
                let other = Some(place.calls_pods_with).filter(|other| *other != place.called);
                [Some(place.called), other].into_iter().flatten().map(move |it| survey.book.traits(it))
            });
            let key = (traits.collect(), Some(name).filter(|_| kind == Kind::Node));
            let next = numbers.len();
            let number = *numbers.entry(key).or_insert(next);
            let member = Member { name, places };
            match groups.all.get_mut(number) {
                Some(group) => group.members.push(member),
                None if number < MOST_GROUPS => groups.all.push(Group { kind, node, members: vec![member] }),
                None => {}
            }
        }
        groups.left_out = numbers.len().saturating_sub(MOST_GROUPS) as u64;
        for (number, group) in groups.all.iter().enumerate().filter(|(_, group)| group.kind == Kind::Node) {
            let places = group.members.iter().flat_map(|node| node.places.iter().enumerate());
            groups.nodes.extend(places.map(|(survey, place)| ((survey, place.called), number)));
        }
        groups
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    pub(super) fn get(&self, group: usize) -> Option<&Group<'a>> {
        self.all.get(group)
    }

    /// Every pair of a client's and a server's group.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (usize, usize)> + use<> {
        let count = self.count();
        (0..count).flat_map(move |client| (0..count).map(move |server| (client, server)))
    }

    /// The addresses by which a member of one group calls one of another, in a survey; None if there are not two of them.
    pub(super) fn speakers(&self, client: usize, server: usize, survey: usize) -> Option<(IpAddr, IpAddr)> {
        let (from, to) = (self.all.get(client)?, self.all.get(server)?);
        let second = to.members.get(usize::from(client == server))?;
        speakers(from, from.members.first()?, to, second, survey)
    }

    /// The members of two groups when one calls the other, by what is said of their connections. That differs only where one is a
    /// node: then it matters which pods are its own, and on which node a client is.
    pub(super) fn meetings<K>(
        &self,
        client: usize,
        server: usize,
        surveys: &[&Survey<'_, K>],
        mut says: impl FnMut(&[AskedEnds<usize>]) -> Vec<usize>,
    ) -> Vec<Meeting> {
        let Some((from, to)) = self.all.get(client).zip(self.all.get(server)) else { return Vec::new() };
        let whole = |group| Part { group, members: None };
        // A party alone does not call itself.
        if client == server && from.members.len() < 2 {
            return Vec::new();
        }
        if client == server || (from.kind != Kind::Node && to.kind != Kind::Node) {
            let said = says(&vec![AskedEnds::Both(client); surveys.len()]).into_iter();
            return said.map(|what| Meeting { from: whole(client), to: whole(server), what }).collect();
        }
        let others = if to.kind == Kind::Node { from } else { to };
        let mut by_word: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for member in 0..others.members.len() {
            let [calling, called] = if to.kind == Kind::Node { [member, 0] } else { [0, member] };
            let asked = surveys.iter().enumerate();
            let asked = asked.map(|survey| self.asked((client, calling), (server, called), survey));
            for what in says(&asked.collect::<Vec<_>>()) {
                by_word.entry(what).or_default().push(member);
            }
        }
        let meeting = |(what, members): (usize, Vec<usize>)| {
            let members = Some(members).filter(|some| some.len() < others.members.len());
            let (from, to) = match to.kind {
                Kind::Node => (Part { group: client, members }, whole(server)),
                Kind::Pod | Kind::Address => (whole(client), Part { group: server, members }),
            };
            Meeting { from, to, what }
        };
        by_word.into_iter().map(meeting).collect()
    }

    /// Whose rules are asked when a member of a group calls one of another: each is a group, and the place of one of its members.
    fn asked<K>(
        &self,
        (client, calling): (usize, usize),
        (server, called): (usize, usize),
        (number, survey): (usize, &&Survey<'_, K>),
    ) -> AskedEnds<usize> {
        let pair = || {
            let (from, to) = (self.all.get(client)?, self.all.get(server)?);
            speakers(from, from.members.get(calling)?, to, to.members.get(called)?, number)
        };
        let Some((from, to)) = pair() else { return AskedEnds::Both(client) };
        match (survey.asked)(from, to) {
            AskedEnds::Neither => AskedEnds::Neither,
            AskedEnds::Client => AskedEnds::Client,
            AskedEnds::Both(seen) if seen == from => AskedEnds::Both(client),
            AskedEnds::Both(seen) => {
                AskedEnds::Both(self.nodes.get(&(number, seen)).copied().unwrap_or(client))
            }
        }
    }

    /// Whether a server's rules see members of a group that call it as they are, and not by the address of their node.
    pub(super) fn is_seen<K>(&self, client: usize, server: usize, survey: (usize, &&Survey<'_, K>)) -> bool {
        let members = 0..self.all.get(client).map_or(0, |group| group.members.len());
        // Those of one group are mostly pods of one network, and some may be on the server.
        let mut seen = members.filter_map(|member| match self.asked((client, member), (server, 0), survey) {
            AskedEnds::Both(caller) => Some(caller == client),
            AskedEnds::Neither | AskedEnds::Client => None,
        });
        seen.next() == Some(true)
    }

    /// The groups of nodes.
    pub(super) fn nodes(&self) -> impl Iterator<Item = usize> {
        let all = self.all.iter().enumerate();
        all.filter(|(_, group)| group.kind == Kind::Node).map(|(number, _)| number)
    }

    /// Whether only one party is meant, which cannot call itself.
    pub(super) fn is_single(&self, part: &Part) -> bool {
        self.all.get(part.group).is_some_and(|group| group.members.len() == 1)
    }

    /// The names of all who are meant, in order.
    pub(super) fn names<'p>(&self, parts: impl IntoIterator<Item = &'p Part>) -> Vec<String> {
        let mut names = BTreeSet::new();
        for part in parts {
            let members = self.all.get(part.group).map(|group| group.members.as_slice()).unwrap_or_default();
            match &part.members {
                None => names.extend(members.iter().map(|member| member.name)),
                Some(some) => names.extend(some.iter().filter_map(|it| members.get(*it)).map(|it| it.name)),
            }
        }
        names.into_iter().map(str::to_owned).collect()
    }
}

impl Group<'_> {
    /// The address of a member in a survey: the one that it calls pods with, or the one that others call.
    pub(super) fn address(&self, survey: usize, calls_pods: bool) -> Option<IpAddr> {
        let place = self.members.first()?.places.get(survey)?;
        Some(if calls_pods { place.calls_pods_with } else { place.called })
    }
}

impl Kind {
    fn of(party: &Party) -> Kind {
        if party.node.is_some() {
            Kind::Node
        } else if party.name.parse::<IpAddr>().is_ok() {
            Kind::Address
        } else {
            Kind::Pod
        }
    }
}

fn place(party: Option<&Party>, name: &str, family: Family) -> Option<Place> {
    let itself = name.parse::<IpAddr>().ok().filter(|_| party.is_none());
    let addresses = party.map(|party| party.addresses.as_slice()).unwrap_or_default();
    let addresses = addresses.iter().copied().chain(itself);
    let of_family: Vec<IpAddr> = addresses.filter(|address| Family::of(*address) == family).collect();
    Some(Place { called: *of_family.first()?, calls_pods_with: *of_family.last()? })
}

fn speakers(
    from: &Group<'_>,
    client: &Member<'_>,
    to: &Group<'_>,
    server: &Member<'_>,
    survey: usize,
) -> Option<(IpAddr, IpAddr)> {
    let (client, server) = (client.places.get(survey)?, server.places.get(survey)?);
    let calls_pod = from.kind == Kind::Node && to.kind == Kind::Pod;
    Some((if calls_pod { client.calls_pods_with } else { client.called }, server.called))
}
