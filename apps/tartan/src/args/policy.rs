//! What can be typed about policies, and about what they do to connections.

use std::path::PathBuf;
use std::str::FromStr;

use clap::{Args, Subcommand};
use tartan_api::explain::{Party, Target};
use tartan_model::{Name, PodName, ProtocolNumber};
use tartan_objects::call::HttpRequest;

use crate::lab::OneFamily;

/// A connection that is asked about.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # pods of namespace default
  tartan explain web db:5432
  # also send a packet
  tartan explain web db:5432 --probe
  tartan explain shop/web shop/db:53 --protocol udp
  # both are of namespace shop
  tartan explain -n shop web db:53
  # a client outside
  tartan explain 192.0.2.7 shop/web:80
  # a node
  tartan explain shop/web node:n2:22
  tartan explain web '[2001:db8::1]:443' -o json
  # another message than an echo request
  tartan explain web 192.0.2.7 --icmp 13
  # an HTTP request
  tartan explain web shop/web:8443 --http 'GET /api'

The answer also names known faults on the nodes of both ends. On the client's node it shows the path. Policies apply to the pods behind a Service, not to its address: name such a pod or, in Kubernetes, the Service's address and port.")]
pub(crate) struct ExplainArgs {
    /// The client: [NAMESPACE/]POD, an address, or node:NAME
    #[arg(value_name = "SRC")]
    pub(crate) source: Typed<Party>,
    /// The server, with its port: [NAMESPACE/]POD:PORT, ADDRESS:PORT, [ADDRESS]:PORT or node:NAME:PORT
    #[arg(value_name = "DST[:PORT]")]
    pub(crate) destination: Typed<Target>,
    /// The namespace of pods that do not name one [default: default]
    #[arg(short, long, value_name = "NAMESPACE")]
    pub(crate) namespace: Option<Name>,
    /// tcp, udp, sctp, icmp or a number [default: tcp, or icmp with --icmp]
    #[arg(long)]
    pub(crate) protocol: Option<ProtocolNumber>,
    /// ipv4 or ipv6 [default: the first family that both ends have]
    #[arg(long, value_enum)]
    pub(crate) family: Option<OneFamily>,
    /// The client's port, if policies ask for it [default: a usual one]
    #[arg(long, value_name = "PORT")]
    pub(crate) source_port: Option<u16>,
    /// Type and code of an ICMP message [default: an echo request]
    #[arg(long, value_name = "TYPE[/CODE]", value_parser = icmp, conflicts_with = "source_port")]
    pub(crate) icmp: Option<(u8, u8)>,
    /// A request, as in 'GET /api' or 'GET example.com/api' [default: whether any request is allowed]
    #[arg(long, value_name = "METHOD PATH", conflicts_with = "icmp")]
    pub(crate) http: Option<HttpRequest>,
    /// Also send a real packet from the client, and report if the result differs from the verdict
    #[arg(long, conflicts_with = "http")]
    pub(crate) probe: bool,
}

/// An end of a connection as it was typed.
#[derive(Debug, Clone)]
pub(crate) struct Typed<T> {
    end: T,
    /// A pod is in the namespace that the text says.
    has_namespace: bool,
}

impl<T: FromStr> FromStr for Typed<T> {
    type Err = T::Err;
    fn from_str(text: &str) -> Result<Typed<T>, T::Err> {
        Ok(Typed { end: text.parse()?, has_namespace: text.contains('/') })
    }
}

impl Typed<Party> {
    /// The end, with this namespace if it is a pod without one.
    pub(crate) fn within(self, namespace: Option<&Name>) -> Party {
        match (self.end, namespace.filter(|_| !self.has_namespace)) {
            (Party::Pod(pod), Some(namespace)) => Party::Pod(PodName { namespace: namespace.clone(), ..pod }),
            (end, _) => end,
        }
    }
}

impl Typed<Target> {
    /// The same of a server.
    pub(crate) fn within(self, namespace: Option<&Name>) -> Target {
        let Target { party, port } = self.end;
        Target { party: Typed { end: party, has_namespace: self.has_namespace }.within(namespace), port }
    }
}

/// What is to be compared.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # as if the file were applied
  tartan plan -f network.yaml
  # for scripts: exit 1 on any effect
  tartan plan -f policies/ --check
  # compares two folders, without an agent
  tartan plan --from main/ --to branch/

With files, it lists outages, changed settings, changed verdicts, and the established connections of this node that would be cut. Ask other nodes for theirs. Without files, it lists what this node's kernel lacks.")]
pub(crate) struct PlanArgs {
    /// As if these objects were applied: a file, a folder with .yaml, .yml and .json files, or - for standard input
    #[arg(short, long = "file", value_name = "FILE|DIR|-")]
    pub(crate) files: Vec<PathBuf>,
    /// Exit with code 1 if a verdict would change, or if traffic would or may be cut
    #[arg(long)]
    pub(crate) check: bool,
    /// Also list each change in this node's kernel
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// Compare the objects in this folder or file with those of --to; no agent is asked
    #[arg(long, value_name = "DIR", requires = "to", conflicts_with = "files")]
    pub(crate) from: Option<PathBuf>,
    /// What the objects of --from are replaced by
    #[arg(long, value_name = "DIR", requires = "from")]
    pub(crate) to: Option<PathBuf>,
}

/// What can be asked of policies as a whole.
#[derive(Debug, Subcommand)]
pub(crate) enum PolicyVerb {
    /// Find rules that do not do what they seem to; exit code 1 if there are any
    #[command(after_help = "\
Examples:
  tartan policy lint
  tartan policy lint -f manifests/             # without an agent
  kubectl get envoyfilter,authorizationpolicy,configmap,pod -A -o yaml | tartan policy lint -f -

Codes: RuleNeverDecides (earlier rules decide, or nobody fits), SelectorMatchesNothing, AllowsEverything (a rule without any condition beside others that only allow), NobodyAsks (rules about requests to pods without a proxy), HbonePortShut (a pod in Istio's ambient mode does not get what ztunnel sends), AnswersDenied (a policy with doNotTrack allows connections, but not their answers). Rules are held against the pods that there are now, or in the files. In files also settings of Istio and Envoy by which requests pass without a question: AuthorizerFailsOpen, AuthorizerAskedInPart, AuthorizerOffForRoute, PortsPastProxy.")]
    Lint {
        #[command(flatten)]
        objects: Offline,
    },
    /// Check whether connections are allowed or denied as a file says; exit code 1 if one is not
    #[command(after_help = "\
Examples:
  tartan policy test expected.yaml
  # without an agent, as in CI
  tartan policy test expected.yaml -f manifests/

The file is a list of {from: shop/web, to: 'shop/db:5432', verdict: allow}, with ends as `tartan explain` takes them. Each may also have protocol, family, sourcePort, icmp and http. The first file with a difference is the last that is read.")]
    Test {
        /// A file with what is expected, or - for standard input
        #[arg(required = true, value_name = "FILE|-")]
        expected: Vec<PathBuf>,
        #[command(flatten)]
        objects: Offline,
    },
    /// Draw who may talk to whom: as text for Graphviz (DOT), or as a picture
    #[command(after_help = "\
Examples:
  tartan policy graph --svg policies.svg
  tartan policy graph -f manifests/ | dot -Tpdf -o policies.pdf

Pods that no policy distinguishes are one box. Others are the ranges that policies name, and `outside` for everybody else.")]
    Graph {
        /// Write a picture to this file instead
        #[arg(long, value_name = "FILE")]
        svg: Option<PathBuf>,
        #[command(flatten)]
        objects: Offline,
    },
}

/// Objects that are asked instead of an agent.
#[derive(Debug, Args)]
pub(crate) struct Offline {
    /// Only these objects, without an agent: a file, a folder, or - for standard input. Pods are those of Pod objects and of
    /// the templates of Deployments and their like
    #[arg(short, long = "file", value_name = "FILE|DIR|-")]
    pub(crate) files: Vec<PathBuf>,
}

/// Reads a type of ICMP messages, and a code if there is one.
pub(crate) fn icmp(text: &str) -> Result<(u8, u8), String> {
    let (kind, code) = text.split_once('/').unwrap_or((text, "0"));
    let both = kind.parse().ok().zip(code.parse().ok());
    both.ok_or_else(|| "write a type from 0 to 255, and its code behind a slash".into())
}
