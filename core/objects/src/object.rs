//! Reading the objects that people write: YAML or JSON, one or several in a text, errors with line and column.

mod kind;
mod policy;
mod yaml;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::calico::{
    BgpConfiguration, BgpFilter, BgpPeer, CalicoNode, Checked, IpPool, IpReservation, IpamConfiguration,
    Remark, refusal_in_file,
};
use crate::core_v1::{Namespace, Pod, ServiceAccount};
use crate::meta::{Annotations, Source};
use crate::network::{ClusterNetwork, NetworkError};
use crate::policy::NetworkPolicy;

pub use kind::{NoKind, ObjectKind};
pub(crate) use policy::ObjectReader;
pub use policy::PolicyObject;
pub use yaml::{AliasBudget, from_yaml, options, reason};

/// The largest text that is read: 1 MiB.
pub const MAX_TEXT: usize = 1 << 20;
/// The most objects in one text.
pub const MAX_OBJECTS: usize = 10_000;
/// The largest object in bytes of JSON, which stores keep: 1000 KiB.
pub const MAX_OBJECT: usize = 1000 << 10;

/// An object that people write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Object {
    /// A network of the cluster.
    ClusterNetwork(ClusterNetwork),
    /// What pods of a namespace may receive and send.
    NetworkPolicy(NetworkPolicy),
    /// A namespace.
    Namespace(Namespace),
    /// A pod.
    Pod(Pod),
    /// A service account.
    ServiceAccount(ServiceAccount),
    /// How nodes speak BGP.
    BgpConfiguration(BgpConfiguration),
    /// BGP sessions of nodes.
    BgpPeer(BgpPeer),
    /// Rules for routes of BGP.
    BgpFilter(BgpFilter),
    /// A node's labels, and its part in BGP.
    Node(CalicoNode),
    /// A range that pods get addresses from.
    IpPool(IpPool),
    /// Addresses that pods do not get.
    IpReservation(IpReservation),
    /// How nodes get blocks, and pods addresses.
    IpamConfiguration(IpamConfiguration),
    /// What else policies are made of.
    Policy(PolicyObject),
}

impl Object {
    /// Its kind.
    pub fn kind(&self) -> ObjectKind {
        match self {
            Object::ClusterNetwork(_) => ObjectKind::ClusterNetwork,
            Object::NetworkPolicy(_) => ObjectKind::NetworkPolicy,
            Object::Namespace(_) => ObjectKind::Namespace,
            Object::Pod(_) => ObjectKind::Pod,
            Object::ServiceAccount(_) => ObjectKind::ServiceAccount,
            Object::BgpConfiguration(_) => ObjectKind::BgpConfiguration,
            Object::BgpPeer(_) => ObjectKind::BgpPeer,
            Object::BgpFilter(_) => ObjectKind::BgpFilter,
            Object::Node(_) => ObjectKind::Node,
            Object::IpPool(_) => ObjectKind::IpPool,
            Object::IpReservation(_) => ObjectKind::IpReservation,
            Object::IpamConfiguration(_) => ObjectKind::IpamConfiguration,
            Object::Policy(object) => ObjectKind::Policy(object.kind()),
        }
    }

    /// Its name, behind its namespace and a slash if it lives in one.
    pub fn name(&self) -> String {
        match self {
            Object::ClusterNetwork(network) => network.metadata.name.to_string(),
            Object::NetworkPolicy(policy) => policy.metadata.full_name(),
            Object::Namespace(namespace) => namespace.metadata.name.to_string(),
            Object::Pod(pod) => pod.metadata.full_name(),
            Object::ServiceAccount(account) => account.metadata.full_name(),
            Object::BgpConfiguration(configuration) => configuration.metadata.name.to_string(),
            Object::BgpPeer(peer) => peer.metadata.name.to_string(),
            Object::BgpFilter(filter) => filter.metadata.name.to_string(),
            Object::Node(node) => node.metadata.name.to_string(),
            Object::IpPool(pool) => pool.metadata.name.to_string(),
            Object::IpReservation(reservation) => reservation.metadata.name.to_string(),
            Object::IpamConfiguration(configuration) => configuration.metadata.name.to_string(),
            Object::Policy(object) => object.name().to_string(),
        }
    }

    /// Where it was written; None if that is not known, as of every ClusterNetwork.
    pub fn source(&self) -> Option<&Source> {
        let annotations = match self {
            Object::ClusterNetwork(_) => return None,
            Object::NetworkPolicy(policy) => &policy.metadata.annotations,
            Object::Namespace(namespace) => &namespace.metadata.annotations,
            Object::Pod(pod) => &pod.metadata.annotations,
            Object::ServiceAccount(account) => &account.metadata.annotations,
            Object::BgpConfiguration(configuration) => &configuration.metadata.annotations,
            Object::BgpPeer(peer) => &peer.metadata.annotations,
            Object::BgpFilter(filter) => &filter.metadata.annotations,
            Object::Node(node) => &node.metadata.annotations,
            Object::IpPool(pool) => &pool.metadata.annotations,
            Object::IpReservation(reservation) => &reservation.metadata.annotations,
            Object::IpamConfiguration(configuration) => &configuration.metadata.annotations,
            Object::Policy(object) => object.annotations(),
        };
        annotations.applied_from.as_ref()
    }

    /// The same, written there.
    #[must_use]
    pub fn from_source(mut self, source: Option<Source>) -> Object {
        if let Some(annotations) = self.annotations() {
            annotations.applied_from = source;
        }
        self
    }

    fn annotations(&mut self) -> Option<&mut Annotations> {
        Some(match self {
            Object::ClusterNetwork(_) => return None,
            Object::NetworkPolicy(policy) => &mut policy.metadata.annotations,
            Object::Namespace(namespace) => &mut namespace.metadata.annotations,
            Object::Pod(pod) => &mut pod.metadata.annotations,
            Object::ServiceAccount(account) => &mut account.metadata.annotations,
            Object::BgpConfiguration(configuration) => &mut configuration.metadata.annotations,
            Object::BgpPeer(peer) => &mut peer.metadata.annotations,
            Object::BgpFilter(filter) => &mut filter.metadata.annotations,
            Object::Node(node) => &mut node.metadata.annotations,
            Object::IpPool(pool) => &mut pool.metadata.annotations,
            Object::IpReservation(reservation) => &mut reservation.metadata.annotations,
            Object::IpamConfiguration(configuration) => &mut configuration.metadata.annotations,
            Object::Policy(object) => object.annotations_mut(),
        })
    }

    /// Whether it says the same as another, wherever the two were written.
    pub fn says_the_same(&self, other: &Object) -> bool {
        self == other || self.clone().from_source(None) == other.clone().from_source(None)
    }
}

/// What is wrong with a text, and where.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ObjectError {
    /// The text does not say what it should.
    #[error("{file}:{line}:{column}: {reason}")]
    Text {
        /// Where the text is from.
        file: String,
        /// The line, counted from 1.
        line: u64,
        /// The column, counted from 1.
        column: u64,
        /// What is wrong there.
        reason: String,
    },
    /// The object is well written but cannot be served.
    #[error("{file}:{line}: {source}")]
    Network {
        /// Where the text is from.
        file: String,
        /// The line that the object begins at.
        line: u64,
        /// Why.
        source: NetworkError,
    },
    /// The object is well written but larger than what is kept.
    #[error("{file}:{line}: the object is larger than {} KiB; make several of it", MAX_OBJECT >> 10)]
    TooLarge {
        /// Where the text is from.
        file: String,
        /// The line that the object begins at.
        line: u64,
    },
    /// Too much text or too many objects.
    #[error("{file}: {what}")]
    TooMuch {
        /// Where the text is from.
        file: String,
        /// The limit that was met.
        what: &'static str,
    },
    /// Nothing in it.
    #[error("{file}: there is no object in it; write one with apiVersion, kind and metadata")]
    Empty {
        /// Where the text is from.
        file: String,
    },
}

/// Reads every object in a text. `file` is named in errors, and noted as where the objects were written.
///
/// # Errors
/// At the first thing that is wrong; nothing is taken from a text with an error in it.
pub fn parse(file: &str, text: &str) -> Result<Vec<Object>, ObjectError> {
    let too_much = |what| ObjectError::TooMuch { file: file.into(), what };
    if text.len() > MAX_TEXT {
        return Err(too_much("it is longer than 1 MiB"));
    }
    let documents = documents(text);
    if documents.len() > MAX_OBJECTS {
        return Err(too_much("it holds more than 10000 objects"));
    }
    let aliases = AliasBudget::default();
    if documents.len() > 1 && !documents.iter().all(|document| aliases.admits(document.text)) {
        return Err(too_much("it repeats itself by aliases"));
    }
    let objects: Vec<Object> =
        documents.iter().map(|document| document.object(file)).collect::<Result<_, _>>()?;
    if objects.is_empty() { Err(ObjectError::Empty { file: file.into() }) } else { Ok(objects) }
}

/// One YAML document and where it begins.
#[derive(Debug, Clone, Copy)]
pub struct Document<'a> {
    /// The number of lines before it.
    pub offset: u64,
    /// Its own text.
    pub text: &'a str,
}

/// Just enough of an object to know what to read it as.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Head {
    #[serde(default)]
    api_version: Option<String>,
    kind: String,
}

/// A document of a file, as an object.
struct InFile<'a>(&'a Document<'a>, &'a str);

impl ObjectReader for InFile<'_> {
    type Error = ObjectError;
    fn read<T: DeserializeOwned + Checked>(&self) -> Result<T, ObjectError> {
        let InFile(document, file) = self;
        document.checked(file)
    }
}

/// Cuts a text at its separators (YAML 1.2.2, section 9.1.4), which may have a comment behind them. Documents without any content
/// are left out.
pub fn documents(text: &str) -> Vec<Document<'_>> {
    let mut documents = Vec::new();
    let (mut start, mut offset) = (0, 0);
    let mut position = 0;
    for (number, line) in text.split_inclusive('\n').enumerate() {
        let end = position;
        position += line.len();
        if is_separator(line) {
            documents.push(Document { offset, text: text.get(start..end).unwrap_or_default() });
            (start, offset) = (position, number as u64 + 1);
        }
    }
    documents.push(Document { offset, text: text.get(start..).unwrap_or_default() });
    documents.retain(Document::has_content);
    documents
}

fn is_separator(line: &str) -> bool {
    let behind = line.strip_prefix("---").map(str::trim_start);
    behind.is_some_and(|behind| behind.is_empty() || (behind.starts_with('#') && !line.starts_with("---#")))
}

impl Document<'_> {
    fn has_content(&self) -> bool {
        self.text.lines().any(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#'))
    }

    fn object(&self, file: &str) -> Result<Object, ObjectError> {
        let head: Head = self.read(file)?;
        let kind = ObjectKind::of(head.api_version.as_deref(), &head.kind);
        let object = match kind.ok_or_else(|| self.unknown(file, &head))? {
            ObjectKind::ClusterNetwork => Object::ClusterNetwork(self.network(file)?),
            ObjectKind::NetworkPolicy => Object::NetworkPolicy(self.read(file)?),
            ObjectKind::Namespace => Object::Namespace(self.read(file)?),
            ObjectKind::Pod => Object::Pod(self.read(file)?),
            ObjectKind::ServiceAccount => Object::ServiceAccount(self.read(file)?),
            ObjectKind::BgpConfiguration => Object::BgpConfiguration(self.checked(file)?),
            ObjectKind::BgpPeer => Object::BgpPeer(self.checked(file)?),
            ObjectKind::BgpFilter => Object::BgpFilter(self.checked(file)?),
            ObjectKind::Node => Object::Node(self.checked(file)?),
            ObjectKind::IpPool => Object::IpPool(self.checked(file)?),
            ObjectKind::IpReservation => Object::IpReservation(self.checked(file)?),
            ObjectKind::IpamConfiguration => Object::IpamConfiguration(self.checked(file)?),
            ObjectKind::Policy(kind) => Object::Policy(PolicyObject::read(kind, &InFile(self, file))?),
        };
        // A short text may stand for much: by aliases, and by what is filled in.
        if serde_json::to_vec(&object).is_ok_and(|json| json.len() > MAX_OBJECT) {
            return Err(ObjectError::TooLarge { file: file.into(), line: self.first_line() });
        }
        Ok(object.from_source(Some(Source::new(file, self.first_line()))))
    }

    fn network(&self, file: &str) -> Result<ClusterNetwork, ObjectError> {
        let network: ClusterNetwork = self.read(file)?;
        match network.resolve() {
            Ok(_) => Ok(network),
            Err(source) => Err(ObjectError::Network { file: file.into(), line: self.first_line(), source }),
        }
    }

    fn checked<T: DeserializeOwned + Checked>(&self, file: &str) -> Result<T, ObjectError> {
        let object: T = self.read(file)?;
        match refusal_in_file(&object, self.text) {
            None => Ok(object),
            Some(Remark { line, column, message: reason }) => {
                Err(ObjectError::Text { file: file.into(), line: self.offset + line, column, reason })
            }
        }
    }

    fn unknown(&self, file: &str, head: &Head) -> ObjectError {
        let short = |text: &str| text.chars().take(64).collect::<String>();
        let kind = short(&head.kind);
        // Another group may have a kind of a known name.
        let namesakes = ObjectKind::ALL.iter().filter(|known| known.name() == head.kind);
        let versions = namesakes.map(|known| known.api_version()).collect::<Vec<_>>().join(" or ");
        let reason = match &head.api_version {
            Some(version) if !versions.is_empty() => {
                format!("apiVersion {:?} has no {kind} that is known here; write {versions}", short(version))
            }
            _ => {
                let known = ObjectKind::ALL.map(|kind| kind.to_string()).join(", ");
                format!("kind {kind:?} is not known; this release knows {known}")
            }
        };
        ObjectError::Text { file: file.into(), line: self.first_line(), column: 1, reason }
    }

    fn read<T: DeserializeOwned>(&self, file: &str) -> Result<T, ObjectError> {
        from_yaml(self.text).map_err(|error| self.mistake(file, &error))
    }

    /// Places an error of the parser in the file.
    fn mistake(&self, file: &str, error: &serde_saphyr::Error) -> ObjectError {
        let at = error.location();
        let is_template = self.is_template() && from_yaml::<IgnoredAny>(self.text).is_err();
        let reason = if is_template { TEMPLATE.into() } else { reason(&error.to_string()) };
        ObjectError::Text {
            file: file.into(),
            line: self.offset + at.map_or(1, |at| at.line()),
            column: at.map_or(1, |at| at.column()),
            reason,
        }
    }

    /// Whether it holds what a program such as Helm fills in.
    fn is_template(&self) -> bool {
        self.text.contains("{{") && self.text.contains("}}")
    }

    fn first_line(&self) -> u64 {
        let blank = self.text.lines().take_while(|l| l.trim().is_empty() || l.trim_start().starts_with('#'));
        self.offset + blank.count() as u64 + 1
    }
}

const TEMPLATE: &str = "this is a template, as `{{` shows; have it filled in first, as by `helm template`";
