//! The arguments of `explain`, `plan` and `policy`.

use std::path::PathBuf;
use std::str::FromStr;

use clap::{Args, Subcommand};
use tartan_api::explain::{Party, Target};
use tartan_api::verb::GraphFocus;
use tartan_model::{Name, PodName, ProtocolNumber};
use tartan_objects::http::HttpRequest;

use super::{ObservedArgs, PromoteArgs, SuggestArgs, UnusedArgs};
use crate::commands::lab::OneFamily;
use crate::input::usage::Usage;

/// The arguments of `explain`, which describe the connection to evaluate.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # pods in the namespace default
  tartan explain web db:5432
  # also send a packet
  tartan explain web db:5432 --probe
  tartan explain shop/web shop/db:53 --protocol udp
  # both pods are in the namespace shop
  tartan explain -n shop web db:53
  # an external client
  tartan explain 192.0.2.7 shop/web:80
  # a node
  tartan explain shop/web node:n2:22
  tartan explain web '[2001:db8::1]:443' -o json
  # an ICMP message other than an echo request
  tartan explain web 192.0.2.7 --icmp 13
  # an HTTP request
  tartan explain web shop/web:8443 --http 'GET /api'

The output also lists known faults on the client's and the server's node. On the client's node, it shows the path. Policies apply to a Service's backend pods, not to its address. Give one of those pods, or the Service's name or address with its port.")]
pub(crate) struct ExplainArgs {
    /// The client: [NAMESPACE/]POD, a workload, an address, or node:NAME
    #[arg(value_name = "SRC")]
    pub(crate) source: PeerArg<Party>,
    /// The server, with its port: [NAMESPACE/]POD:PORT, SERVICE:PORT, ADDRESS:PORT, [ADDRESS]:PORT or node:NAME:PORT
    #[arg(value_name = "DST[:PORT]")]
    pub(crate) destination: PeerArg<Target>,
    /// The namespace of pods that are given without one [default: default]
    #[arg(short, long, value_name = "NAMESPACE")]
    pub(crate) namespace: Option<Name>,
    /// tcp, udp, sctp, icmp or a number [default: tcp, or icmp with --icmp]
    #[arg(long)]
    pub(crate) protocol: Option<ProtocolNumber>,
    /// ipv4 or ipv6 [default: the first family that both ends have]
    #[arg(long, value_enum)]
    pub(crate) family: Option<OneFamily>,
    /// The client's port, for rules that match source ports [default: an ephemeral port]
    #[arg(long, value_name = "PORT")]
    pub(crate) source_port: Option<u16>,
    /// Type and code of an ICMP message [default: an echo request]
    #[arg(long, value_name = "TYPE[/CODE]", value_parser = icmp, conflicts_with = "source_port")]
    pub(crate) icmp: Option<(u8, u8)>,
    /// An HTTP request, such as 'GET /api' or 'GET example.com/api' [default: any request]
    #[arg(long, value_name = "METHOD PATH", conflicts_with = "icmp")]
    pub(crate) http: Option<HttpRequest>,
    /// Also send a real packet from the client, and report if the result differs from the verdict
    #[arg(long, conflicts_with = "http")]
    pub(crate) probe: bool,
}

/// A client or server as given on the command line, before `--namespace` is applied.
#[derive(Debug, Clone)]
pub(crate) struct PeerArg<T> {
    end: T,
    /// True if the argument includes a namespace, as in `shop/web`.
    has_namespace: bool,
}

impl<T: FromStr> FromStr for PeerArg<T> {
    type Err = T::Err;
    fn from_str(text: &str) -> Result<PeerArg<T>, T::Err> {
        Ok(PeerArg { end: text.parse()?, has_namespace: text.contains('/') })
    }
}

impl PeerArg<Party> {
    /// Returns the client or server. A pod that was given without a namespace is placed in `namespace`.
    pub(crate) fn within(self, namespace: Option<&Name>) -> Party {
        match (self.end, namespace.filter(|_| !self.has_namespace)) {
            (Party::Pod(pod), Some(namespace)) => Party::Pod(PodName { namespace: namespace.clone(), ..pod }),
            (end, _) => end,
        }
    }
}

impl PeerArg<Target> {
    /// Returns the argument as a DNS name, if it contains a dot and no namespace. A pod with the same name takes precedence.
    pub(crate) fn dns_name(&self) -> Option<tartan_model::DomainName> {
        let Party::Pod(PodName { name, .. }) = &self.end.party else { return None };
        name.as_str().parse().ok().filter(|_| !self.has_namespace && name.as_str().contains('.'))
    }

    /// Returns the server. A pod that was given without a namespace is placed in `namespace`.
    pub(crate) fn within(self, namespace: Option<&Name>) -> Target {
        let Target { party, port } = self.end;
        Target { party: PeerArg { end: party, has_namespace: self.has_namespace }.within(namespace), port }
    }
}

/// The arguments of `plan`.
#[derive(Debug, Default, Args)]
#[command(group = clap::ArgGroup::new("traffic").args(["since", "flows"]).multiple(true).requires("files"))]
#[command(after_help = "\
Examples:
  # as if the file were applied
  tartan plan -f network.yaml
  # for scripts: exit with 1 if observed traffic would be denied
  tartan plan -f policies/ --check-observed
  # exit with 1 if any verdict would change
  tartan plan -f policies/ --check
  # compare two directories, without an agent
  tartan plan --from main/ --to branch/

With files, the command first lists the traffic in the flow log of all nodes that would be denied. It then lists outages, changed settings, changed verdicts, and this node's established connections that would be cut. Run it on other nodes to see their connections. Without files, it lists the changes that this node's kernel still needs.")]
pub(crate) struct PlanArgs {
    /// The objects to preview: a file, a directory with .yaml, .yml and .json files, or - for standard input
    #[arg(short, long = "file", value_name = "FILE|DIR|-")]
    pub(crate) files: Vec<PathBuf>,
    /// Exit with code 1 if a verdict would change, or if traffic would or may be cut, and with 3 if something was not compared
    #[arg(long)]
    pub(crate) check: bool,
    /// Exit with code 1 if traffic in the flow log would be denied, and with 3 if a node's log cannot be read
    #[arg(long, requires = "files")]
    pub(crate) check_observed: bool,
    /// List every verdict that would change, also on a terminal and with --check-observed
    #[arg(long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) observed: ObservedArgs,
    /// Also list each change in this node's kernel
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// The current objects, in a directory or file; compares them with --to, without an agent
    #[arg(long, value_name = "DIR", requires = "to", conflicts_with = "files")]
    pub(crate) from: Option<PathBuf>,
    /// The objects that replace the objects in --from
    #[arg(long, value_name = "DIR", requires = "from")]
    pub(crate) to: Option<PathBuf>,
}

/// The subcommands of `tartan policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum PolicyVerb {
    /// Find probable mistakes in policies; exit code 1 if there are any
    #[command(after_help = "\
Examples:
  tartan policy lint
  tartan policy lint -f manifests/             # without an agent
  tartan policy lint --unused --since 7d       # by the flow log
  kubectl get envoyfilter,authorizationpolicy,configmap,pod -A -o yaml | tartan policy lint -f -

Rules are checked against the pods that exist now, or against the pods in the files. Codes:
  RuleNeverDecides        earlier rules always decide, or nothing matches
  SelectorMatchesNothing  a selector matches no endpoint
  AllowsEverything        a rule without conditions makes others useless
  NobodyAsks              HTTP rules select pods that have no proxy
  HbonePortShut           a pod in Istio's ambient mode denies ztunnel
  AnswersDenied           a doNotTrack policy does not allow the replies
  TierMissing             a policy names a tier that does not exist
  RuleUnused              with --unused: no logged connection needed the rule

With -f, the command also finds Istio and Envoy settings that let requests bypass authorization: AuthorizerFailsOpen, AuthorizerAskedInPart, AuthorizerOffForRoute and PortsPastProxy.")]
    Lint {
        #[command(flatten)]
        objects: Offline,
        #[command(flatten)]
        unused: UnusedArgs,
    },
    /// Check verdicts against a file of expected results; exit code 1 if one differs
    #[command(after_help = "\
Examples:
  tartan policy test expected.yaml
  # without an agent, as in CI
  tartan policy test expected.yaml -f manifests/

The file is a list of {from: shop/web, to: 'shop/db:5432', verdict: allow}, with clients and servers written as for `tartan explain`. Each entry may also set protocol, family, sourcePort, icmp and http. The command stops after the first file with a difference.")]
    Test {
        /// A file with the expected verdicts, or - for standard input
        #[arg(required = true, value_name = "FILE|-")]
        expected: Vec<PathBuf>,
        #[command(flatten)]
        objects: Offline,
    },
    /// Draw the connections that policies allow, as an SVG matrix or as DOT text for Graphviz
    Graph(GraphArgs),
    /// Print NetworkPolicies that allow the connections in the flow log
    Suggest(SuggestArgs),
    /// Enforce the staged policies, unless they would deny observed traffic
    Promote(PromoteArgs),
}

/// The arguments of `policy graph`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tartan policy graph --svg policies.svg
  tartan policy graph -n shop --svg shop.svg
  tartan policy graph --pod shop/web --all --svg web.svg
  # boxes and arrows, without an agent
  tartan policy graph -f manifests/ | dot -Tpdf -o policies.pdf

Pods that all policies treat alike form one group. IP ranges that policies name are groups too, and `outside` stands for all other addresses. A node always reaches its own pods, which the graph does not show. If no rule allows a connection, --all is implied. JSON always includes the connections that are allowed by default, marked with `by_default`.")]
pub(crate) struct GraphArgs {
    /// Write an SVG picture to this file instead of printing DOT
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,
    /// Show only connections from or to this namespace
    #[arg(short, long, value_name = "NAMESPACE")]
    namespace: Option<Name>,
    /// Show only connections from or to this pod
    #[arg(long, value_name = "[NAMESPACE/]POD")]
    pod: Option<PeerArg<Party>>,
    /// Also show connections that are allowed by default, without a rule
    #[arg(long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) objects: Offline,
}

impl GraphArgs {
    /// Returns the pods that the flags select. With `--pod`, `--namespace` is the default namespace of that pod.
    pub(crate) fn focus(&self) -> Result<Option<GraphFocus>, Usage> {
        match self.pod.clone().map(|pod| pod.within(self.namespace.as_ref())) {
            Some(Party::Pod(pod)) => Ok(Some(GraphFocus::Pod(pod))),
            Some(_) => Err(Usage("--pod needs the name of a pod, not a node or an address".into())),
            None => Ok(self.namespace.clone().map(GraphFocus::Namespace)),
        }
    }
}

/// The option to analyze objects from files instead of querying an agent.
#[derive(Debug, Args)]
pub(crate) struct Offline {
    /// Analyze these objects instead of querying an agent: a file, a directory, or - for standard input. Pods come from Pod
    /// objects and from the templates of Deployments and other workloads
    #[arg(short, long = "file", value_name = "FILE|DIR|-")]
    pub(crate) files: Vec<PathBuf>,
}

/// Parses an ICMP `TYPE[/CODE]`. The code defaults to 0.
pub(crate) fn icmp(text: &str) -> Result<(u8, u8), String> {
    let (kind, code) = text.split_once('/').unwrap_or((text, "0"));
    let both = kind.parse().ok().zip(code.parse().ok());
    both.ok_or_else(|| "expected TYPE or TYPE/CODE, each from 0 to 255".into())
}
