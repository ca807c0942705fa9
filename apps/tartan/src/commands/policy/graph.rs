//! The connections that policies allow, arranged for display: groups of clients and servers, sorted by namespace.

mod dot;
mod matrix;

use std::collections::{BTreeMap, BTreeSet};

use tartan_api::verb::{GraphEdge, GraphFocus, PartyGroup};
use tartan_model::Names;

pub(crate) use dot::dot;
pub(crate) use matrix::Matrix;

use crate::output::table;

/// The policy graph: groups of endpoints, and the connections allowed between them.
pub(crate) struct Graph<'a> {
    /// All groups, sorted by section and then by name.
    groups: Vec<Group<'a>>,
    /// Allowed connections, keyed by the indexes of the client group and the server group in `groups`.
    access: BTreeMap<(usize, usize), Access<'a>>,
    /// Whether to also show connections that are allowed by default, without a rule.
    shows_default: bool,
    /// True if a hidden edge may allow connections between some, but not all, members of two groups that are shown.
    hides_exceptions: bool,
    /// The filter that selected the edges.
    focus: Option<&'a GraphFocus>,
}

/// Pods, nodes or addresses that all policies treat alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Group<'a> {
    section: Section<'a>,
    names: &'a [String],
    count: u64,
}

/// The heading under which a group is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Section<'a> {
    Addresses,
    Names,
    Namespace(&'a str),
    Nodes,
    Mixed,
}

/// The connections allowed from one group to another: one edge for each protocol and set of HTTP requests.
#[derive(Default)]
struct Access<'a>(Vec<&'a GraphEdge>);

/// The kind of access that a client has to a server. It determines the color in the picture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Ports,
    Requests,
    AllPorts,
    Icmp,
    Default,
}

impl<'a> Graph<'a> {
    /// Builds the graph from its edges. Unless `shows_default` is set, omits groups that have only connections allowed by
    /// default. If that would omit everything, all groups are shown.
    pub(crate) fn new(
        edges: &'a [GraphEdge],
        shows_default: bool,
        focus: Option<&'a GraphFocus>,
    ) -> Graph<'a> {
        let shows_default = shows_default || edges.iter().all(is_open_by_default);
        let shown = edges.iter().filter(|edge| shows_default || !is_open_by_default(edge));
        let groups: BTreeSet<Group<'_>> =
            shown.flat_map(|edge| [&edge.from, &edge.to]).map(Group::of).collect();
        let groups: Vec<Group<'_>> = groups.into_iter().collect();
        let mut access: BTreeMap<(usize, usize), Access<'_>> = BTreeMap::new();
        let mut hides_exceptions = false;
        for edge in edges {
            let ends = [&edge.from, &edge.to].map(Group::of);
            if let [Ok(client), Ok(server)] = ends.map(|end| groups.binary_search(&end)) {
                access.entry((client, server)).or_default().0.push(edge);
                continue;
            }
            // The groups of a hidden edge may be larger than the groups that are shown, because filters split groups and large
            // sets of clients are merged. Find the shown groups that overlap them.
            let [clients, servers] = ends.map(|end| {
                let overlapping = groups.iter().enumerate().filter(|(_, group)| end.may_overlap(group));
                overlapping.map(|(index, group)| (index, end.contains(group))).collect::<Vec<_>>()
            });
            for (client, server) in
                clients.iter().flat_map(|client| servers.iter().map(move |it| (client, it)))
            {
                if client.1 && server.1 {
                    access.entry((client.0, server.0)).or_default().0.push(edge);
                } else {
                    hides_exceptions = true;
                }
            }
        }
        Graph { groups, access, shows_default, hides_exceptions, focus }
    }

    /// Returns true if a missing edge between two groups means that their connections are denied.
    fn covers(&self, client: &Group<'_>, server: &Group<'_>) -> bool {
        let is_covered = |group: &Group<'_>| match self.focus {
            None => group.section != Section::Addresses,
            Some(GraphFocus::Namespace(name)) => group.section == Section::Namespace(name.as_str()),
            Some(GraphFocus::Pod(pod)) => group.names == [pod.to_string()],
        };
        // Names have edges only from the clients whose rules name them.
        let has_names = client.section == Section::Names || server.section == Section::Names;
        !has_names && (client != server || client.count > 1) && (is_covered(client) || is_covered(server))
    }

    /// Returns the pairs of client and server whose ports are shown.
    fn shown(&self) -> impl Iterator<Item = ((usize, usize), &Access<'a>)> {
        self.access.iter().filter(|(_, access)| self.shows(access)).map(|(pair, access)| (*pair, access))
    }

    /// Returns true if the ports of `access` are shown. Connections allowed by default are normally hidden, but are shown if a
    /// rule denies some of their ports.
    fn shows(&self, access: &Access<'_>) -> bool {
        let has_exception = access.0.iter().any(|edge| edge.by_default && !is_open_by_default(edge));
        self.shows_default || access.kind() != Kind::Default || has_exception
    }
}

impl<'a> Group<'a> {
    fn of(group: &'a PartyGroup) -> Group<'a> {
        let all = |is_member: fn(&str) -> bool| group.names.iter().all(|name| is_member(name));
        let is_address = |name: &str| name == "outside" || name.split('/').next().is_some_and(is_ip_address);
        let section = match &group.namespace {
            Some(namespace) => Section::Namespace(namespace),
            None if all(is_address) => Section::Addresses,
            None if all(|name| name.starts_with("node:")) => Section::Nodes,
            None if all(|name| name.contains('.') && !name.contains(['/', ':'])) => Section::Names,
            None => Section::Mixed,
        };
        Group { section, names: &group.names, count: group.count }
    }

    /// Returns true if the group has members whose names are not listed.
    fn is_partial(&self) -> bool {
        self.count > self.names.len() as u64
    }

    fn contains(&self, other: &Group<'_>) -> bool {
        self == other || !other.is_partial() && other.names.iter().all(|name| self.names.contains(name))
    }

    fn may_overlap(&self, other: &Group<'_>) -> bool {
        self.is_partial() || other.is_partial() || other.names.iter().any(|name| self.names.contains(name))
    }

    /// Returns a short label: the first member's name without its namespace, followed by the number of other members.
    fn label(&self) -> String {
        let first = self.names.first().map_or("", String::as_str);
        let first = match self.section {
            Section::Namespace(_) => first.split_once('/').map_or(first, |(_, name)| name),
            _ => first,
        };
        if self.count > 1 { format!("{first} +{}", self.count - 1) } else { first.to_owned() }
    }

    /// Returns the names of all listed members as one string.
    fn members(&self) -> String {
        Names::first(usize::MAX, self.names.iter()).among(self.count).to_string()
    }
}

fn is_ip_address(text: &str) -> bool {
    text.parse::<std::net::IpAddr>().is_ok()
}

impl Section<'_> {
    fn title(&self) -> &str {
        match self {
            Section::Addresses => "IP addresses",
            Section::Names => "DNS names",
            Section::Namespace(name) => name,
            Section::Nodes => "Nodes",
            Section::Mixed => "Mixed",
        }
    }
}

impl Access<'_> {
    fn kind(&self) -> Kind {
        let by_rule = || self.0.iter().filter(|edge| !edge.by_default);
        if by_rule().any(|edge| !edge.calls.is_empty()) {
            Kind::Requests
        } else if by_rule().any(|edge| !is_icmp(edge)) {
            if self.0.iter().any(|edge| edge.ports == ["1-65535"]) { Kind::AllPorts } else { Kind::Ports }
        } else if by_rule().next().is_some() && self.0.iter().all(|edge| is_icmp(edge)) {
            Kind::Icmp
        } else {
            Kind::Default
        }
    }

    /// Returns a line for each protocol, and for each set of HTTP requests.
    fn lines(&self) -> Vec<String> {
        let mut by_requests: BTreeMap<&[String], BTreeMap<&str, Vec<String>>> = BTreeMap::new();
        for edge in &self.0 {
            // The address families may have separate edges with different ports.
            let ports = by_requests.entry(&edge.calls).or_default().entry(&edge.protocol).or_default();
            ports.retain(|port| !edge.ports.contains(port));
            ports.extend_from_slice(&edge.ports);
        }
        let lines = |(requests, ports): (&[String], BTreeMap<&str, Vec<String>>)| {
            let ports =
                table::ports(&ports.iter().map(|(protocol, ports)| (*protocol, ports.as_slice())).collect());
            match requests {
                [] => ports.split("; ").map(str::to_owned).collect(),
                _ => vec![format!("{ports}: {}", requests.join(", "))],
            }
        };
        by_requests.into_iter().flat_map(lines).collect()
    }
}

/// Returns true if an edge allows a whole protocol without a rule.
fn is_open_by_default(edge: &GraphEdge) -> bool {
    edge.by_default && (is_icmp(edge) || edge.ports == ["1-65535"])
}

fn is_icmp(edge: &GraphEdge) -> bool {
    edge.protocol.starts_with("icmp")
}

impl Kind {
    const ALL: [Kind; 5] = [Kind::Ports, Kind::Requests, Kind::AllPorts, Kind::Icmp, Kind::Default];

    fn meaning(self) -> &'static str {
        match self {
            Kind::Ports => "only these ports",
            Kind::Requests => "only some HTTP requests",
            Kind::AllPorts => "all ports of a protocol",
            Kind::Icmp => "only ICMP",
            Kind::Default => "allowed by default, without a rule",
        }
    }

    /// Returns the fill color and the line color.
    fn colors(self) -> (&'static str, &'static str) {
        match self {
            Kind::Ports => ("#a7e3b5", "#1a7f37"),
            Kind::Requests => ("#d8c5fa", "#8250df"),
            Kind::AllPorts => ("#ffd489", "#bc4c00"),
            Kind::Icmp => ("#e1f0ff", "#80b7f0"),
            Kind::Default => ("#e4e7eb", "#8c959f"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::usage::Usage;

    fn edge(from: &[&str], to: &[&str], protocol: &str, ports: &[&str]) -> GraphEdge {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let group = |names: &[&str]| PartyGroup {
            names: texts(names),
            count: names.len() as u64,
            namespace: names.iter().all(|name| name.starts_with("shop/")).then(|| "shop".into()),
        };
        let (from, to, protocol) = (group(from), group(to), protocol.into());
        GraphEdge { from, to, protocol, ports: texts(ports), calls: Vec::new(), by_default: false }
    }

    fn edges() -> Vec<GraphEdge> {
        let (web, db) = (["shop/web-1", "shop/web-2"], ["shop/db"]);
        let mut edges = vec![
            edge(&web, &db, "tcp", &["5432"]),
            edge(&web, &db, "udp", &["53"]),
            GraphEdge { calls: vec!["GET /<a>\"".into()], ..edge(&["10.0.0.0/8"], &web, "tcp", &["8443"]) },
        ];
        for (protocol, to) in
            [("tcp", "outside"), ("udp", "outside"), ("sctp", "outside"), ("tcp", "10.0.0.0/8")]
        {
            edges.push(GraphEdge { by_default: true, ..edge(&db, &[to], protocol, &["1-65535"]) });
        }
        edges
    }

    #[test]
    fn dot_groups_by_namespace_and_hides_default_connections() {
        let text = dot(&Graph::new(&edges(), false, None));
        for part in [
            "label=\"shop\";\n    g1 [label=\"db\"",
            "g2 [label=\"web-1 +1\", tooltip=\"shop/web-1, shop/web-2\"];",
            r#"g2 -> g1 [label="tcp 5432\nudp 53""#,
            r#"g0 -> g2 [label="tcp 8443: GET /<a>\"""#,
        ] {
            assert!(text.contains(part), "{part}\n{text}");
        }
        assert!(!text.contains("outside") && !text.contains("g1 ->"), "{text}");
        assert!(dot(&Graph::new(&edges(), true, None)).contains("g2 -> g1 [label=\"all\""));
    }

    #[test]
    fn the_matrix_escapes_text_and_does_not_show_default_access_as_denied() {
        let svg = Matrix::new(&Graph::new(&edges(), false, None)).unwrap().svg("<title>");
        assert!(svg.contains("GET /&lt;a&gt;") && svg.contains("&lt;title&gt;"), "{svg}");
        assert!(!svg.contains("outside"), "{svg}");
        let both_ways = [edges(), vec![edge(&["shop/db"], &["shop/db"], "tcp", &["1"])]].concat();
        let both_ways =
            [both_ways, vec![edge(&["shop/web-1", "shop/web-2"], &["10.0.0.0/8"], "tcp", &["1"])]].concat();
        let svg = Matrix::new(&Graph::new(&both_ways, false, None)).unwrap().svg("");
        assert!(svg.contains("<title>shop/db → 10.0.0.0/8: tcp all (allowed by default"), "{svg}");
    }

    #[test]
    fn pairs_outside_the_filter_are_not_shown_as_denied() {
        let edges = [
            edge(&["shop/web"], &["shop/api"], "tcp", &["80"]),
            edge(&["shop/api"], &["shop/db"], "tcp", &["5432"]),
        ];
        let focus = GraphFocus::Pod("shop/api".parse().unwrap());
        let unknown_cells = |focus| {
            Matrix::new(&Graph::new(&edges, false, focus))
                .unwrap()
                .svg("")
                .matches("<title>not evaluated")
                .count()
        };
        // The cell from api to itself is not evaluated. With the filter, the cell from web to db is not evaluated either.
        assert_eq!((unknown_cells(None), unknown_cells(Some(&focus))), (1, 2));
    }

    #[test]
    fn default_access_to_a_larger_group_is_not_shown_as_denied() {
        let open = |from, to| GraphEdge { by_default: true, ..edge(from, to, "tcp", &["1-65535"]) };
        let svg = |edges: &[GraphEdge]| Matrix::new(&Graph::new(edges, false, None)).unwrap().svg("");
        let mut edges = vec![
            edge(&["shop/web"], &["shop/db"], "tcp", &["5432"]),
            edge(&["other/job"], &["shop/api"], "tcp", &["80"]),
            open(&["shop/web"], &["shop/api", "other/x"]),
        ];
        assert!(svg(&edges).contains("<title>shop/web → shop/api: tcp all (allowed by default"));
        assert!(svg(&edges).contains(">denied<"));
        // Now the default access reaches only one member of the server group (shop/api, but not shop/cache).
        edges[1] = edge(&["other/job"], &["shop/api", "shop/cache"], "tcp", &["80"]);
        assert!(svg(&edges).contains(">denied, unless"));
    }

    #[test]
    fn a_port_that_a_rule_denies_is_not_hidden() {
        let but_ssh = edge(&["shop/web"], &["outside"], "tcp", &["1-21", "23-65535"]);
        let edges = [edges(), vec![GraphEdge { by_default: true, ..but_ssh }]].concat();
        let graph = Graph::new(&edges, false, None);
        assert!(dot(&graph).contains("tcp 1-21,23-65535"));
        assert!(Matrix::new(&graph).unwrap().svg("").contains(">not 22<"));
    }

    #[test]
    fn a_cluster_without_rules_has_a_picture() {
        let edges =
            [GraphEdge { by_default: true, ..edge(&["shop/web"], &["outside"], "tcp", &["1-65535"]) }];
        assert!(Matrix::new(&Graph::new(&edges, false, None)).unwrap().svg("").contains(">outside<"));
        assert!(Matrix::new(&Graph::new(&[], false, None)).unwrap().svg("").ends_with("</svg>\n"));
    }

    #[test]
    fn several_edges_of_one_protocol_show_all_their_ports() {
        let edges =
            [&["22", "80"], &["80", "443"]].map(|ports| edge(&["outside"], &["shop/web"], "tcp", ports));
        assert!(dot(&Graph::new(&edges, false, None)).contains("\"tcp 22,80,443\""));
    }

    #[test]
    fn too_many_groups_are_refused() {
        let many: Vec<GraphEdge> =
            (0..=200).map(|it| edge(&[&it.to_string()], &["x"], "tcp", &["1"])).collect();
        assert!(Matrix::new(&Graph::new(&many, false, None)).err().unwrap().is::<Usage>());
    }
}
