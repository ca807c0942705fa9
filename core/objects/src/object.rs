//! Parses the objects that users write. The input is YAML or JSON with one or more objects, and errors have a line and
//! column.

mod define;
mod json;
mod key;
mod kind;
mod table;
mod yaml;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tartan_model::Name;
use thiserror::Error;

use crate::calico::{CalicoPolicySpec, Checked, Diagnostic, PolicyVersion, refusal_in_file};
use crate::cluster_policy::ClusterPolicySpec;
use crate::meta::Source;
use crate::network::NetworkError;
use crate::policy::Direction;

pub(crate) use define::ObjectReader;
pub use define::ObjectType;
pub use key::ObjectKey;
pub use kind::UnknownKind;
pub use table::{Object, ObjectKind, PolicyObject, PolicyObjectKind};
pub use yaml::{AliasBudget, from_yaml, options, reason};

/// Maximum size of the input: 1 MiB.
pub const MAX_TEXT: usize = 1 << 20;
/// Maximum number of objects in one input.
pub const MAX_OBJECTS: usize = 10_000;
/// Maximum size of an object as JSON, the form in which it is stored: 1000 KiB.
pub const MAX_OBJECT: usize = 1000 << 10;

impl Object {
    /// Returns `NAME`, or `NAMESPACE/NAME` for a namespaced object.
    pub fn name(&self) -> String {
        self.metadata().object_name().to_string()
    }

    /// Returns a mutable reference to the object's namespace, or `None` if its kind is not namespaced.
    pub fn namespace_mut(&mut self) -> Option<&mut Name> {
        self.metadata_mut().namespace_mut()
    }

    /// Returns the file and line that the object was applied from. A ClusterNetwork does not record them.
    pub fn source(&self) -> Option<&Source> {
        self.metadata().annotations()?.applied_from.as_ref()
    }

    /// Records the file and line that the object is applied from.
    #[must_use]
    pub fn from_source(mut self, source: Option<Source>) -> Object {
        if let Some(annotations) = self.metadata_mut().annotations_mut() {
            annotations.applied_from = source;
        }
        self
    }

    /// Returns true if the objects are equal, ignoring the file and line that each was applied from.
    pub fn eq_ignoring_source(&self, other: &Object) -> bool {
        self == other || self.clone().from_source(None) == other.clone().from_source(None)
    }
}

impl ObjectKind {
    /// Returns true for the kinds of network policies, whether enforced or staged. A service mesh enforces Istio's policies.
    pub fn is_network_policy(self) -> bool {
        self.name().ends_with("NetworkPolicy")
    }
}

impl PolicyObject {
    /// Returns the rules of a ClusterNetworkPolicy or of one of its predecessors.
    pub fn cluster_policy(&self) -> Option<&ClusterPolicySpec> {
        match self {
            PolicyObject::ClusterNetworkPolicy(policy) => Some(&policy.spec),
            PolicyObject::AdminNetworkPolicy(policy) => Some(&policy.spec.0),
            PolicyObject::BaselineAdminNetworkPolicy(policy) => Some(&policy.spec.0),
            _ => None,
        }
    }

    /// Returns the spec of a Calico policy, whether enforced or staged.
    pub fn calico_policy(&self) -> Option<&CalicoPolicySpec> {
        match self {
            PolicyObject::CalicoNetworkPolicy(policy) => Some(&policy.spec),
            PolicyObject::GlobalNetworkPolicy(policy) => Some(&policy.spec),
            PolicyObject::StagedNetworkPolicy(policy) => Some(&policy.spec),
            PolicyObject::StagedGlobalNetworkPolicy(policy) => Some(&policy.spec),
            _ => None,
        }
    }

    /// Replaces the `types` of a Calico policy. Does nothing to other kinds.
    pub fn set_types(&mut self, types: Vec<Direction>) {
        let (version, spec) = match self {
            PolicyObject::CalicoNetworkPolicy(policy) => (&mut policy.api_version, &mut policy.spec),
            PolicyObject::GlobalNetworkPolicy(policy) => (&mut policy.api_version, &mut policy.spec),
            PolicyObject::StagedNetworkPolicy(policy) => (&mut policy.api_version, &mut policy.spec),
            PolicyObject::StagedGlobalNetworkPolicy(policy) => (&mut policy.api_version, &mut policy.spec),
            _ => return,
        };
        *version = if types.is_empty() { PolicyVersion::Stored } else { PolicyVersion::V3 };
        spec.types = types;
    }

    /// Returns true if the object has DNS names, in a rule or as a network set.
    pub fn has_dns_names(&self) -> bool {
        if let Some(spec) = self.calico_policy() {
            return spec.egress.iter().any(|rule| rule.has_domains());
        }
        match self {
            PolicyObject::NetworkSet(set) => !set.spec.allowed_egress_domains.is_empty(),
            PolicyObject::GlobalNetworkSet(set) => !set.spec.allowed_egress_domains.is_empty(),
            other => {
                other.cluster_policy().is_some_and(|spec| spec.egress.iter().any(|rule| rule.has_names()))
            }
        }
    }

    /// Returns the reason why Calico and `tartan apply` reject this object, if any. An object that is already stored
    /// stays in force despite the error.
    pub fn rejection_reason(&self) -> Option<String> {
        let mistake = match self {
            PolicyObject::CalicoNetworkPolicy(policy) => policy.mistake_in_file(),
            PolicyObject::GlobalNetworkPolicy(policy) => policy.mistake_in_file(),
            PolicyObject::Profile(profile) => profile.mistake_in_file(),
            PolicyObject::Tier(tier) => tier.mistake_in_file(),
            _ => None,
        };
        mistake.map(|(_, reason)| reason)
    }
}

/// An error in a file of objects, with its position. Lines and columns count from 1.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ObjectError {
    /// A syntax error, or an invalid key or value.
    #[error("{file}:{line}:{column}: {reason}")]
    Text { file: String, line: u64, column: u64, reason: String },
    /// A ClusterNetwork that parses, but whose settings are invalid.
    #[error("{file}:{line}: {source}")]
    Network {
        file: String,
        /// The object's first line.
        line: u64,
        source: NetworkError,
    },
    /// An object that parses, but exceeds [`MAX_OBJECT`].
    #[error("{file}:{line}: the object is larger than {} KiB; split it", MAX_OBJECT >> 10)]
    TooLarge {
        file: String,
        /// The object's first line.
        line: u64,
    },
    /// The input is too long, has too many objects, or its YAML aliases expand to too much data.
    #[error("{file}: {what}")]
    TooMuch {
        file: String,
        /// A description of the exceeded limit.
        what: &'static str,
    },
    /// The input contains no object.
    #[error("{file}: no object found; expected one with apiVersion, kind and metadata")]
    Empty { file: String },
}

/// Parses all objects in `text`. The name `file` appears in errors, and is recorded as each object's source.
///
/// # Errors
/// Fails at the first error. No objects are returned in that case.
pub fn parse(file: &str, text: &str) -> Result<Vec<Object>, ObjectError> {
    let too_much = |what| ObjectError::TooMuch { file: file.into(), what };
    if text.len() > MAX_TEXT {
        return Err(too_much("the input is longer than 1 MiB"));
    }
    let documents = documents(text);
    if documents.len() > MAX_OBJECTS {
        return Err(too_much("the input has more than 10000 objects"));
    }
    let aliases = AliasBudget::default();
    if documents.len() > 1 && !documents.iter().all(|document| aliases.admits(document.text)) {
        return Err(too_much("YAML aliases expand to too much data"));
    }
    let objects: Vec<Object> =
        documents.iter().map(|document| document.object(file)).collect::<Result<_, _>>()?;
    if objects.is_empty() { Err(ObjectError::Empty { file: file.into() }) } else { Ok(objects) }
}

/// One YAML document and its position in the file.
#[derive(Debug, Clone, Copy)]
pub struct Document<'a> {
    /// The number of lines in the file before this document.
    pub offset: u64,
    pub text: &'a str,
}

/// The `apiVersion` and `kind` of an object, which determine the type to parse it as.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Head {
    #[serde(default)]
    api_version: Option<String>,
    kind: String,
}

/// An [`ObjectReader`] for a YAML document and the name of its file.
struct InFile<'a>(&'a Document<'a>, &'a str);

impl ObjectReader for InFile<'_> {
    type Error = ObjectError;
    fn read<T: DeserializeOwned + Checked>(&self) -> Result<T, ObjectError> {
        let InFile(document, file) = self;
        document.checked(file)
    }
}

/// Splits YAML text into documents at its `---` lines (YAML 1.2.2, section 9.1.4), which may end with a comment. Empty
/// documents are omitted.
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
    let rest = line.strip_prefix("---").map(str::trim_start);
    rest.is_some_and(|rest| rest.is_empty() || (rest.starts_with('#') && !line.starts_with("---#")))
}

impl Document<'_> {
    fn has_content(&self) -> bool {
        self.text.lines().any(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#'))
    }

    fn object(&self, file: &str) -> Result<Object, ObjectError> {
        let head: Head = self.read(file)?;
        let kind = ObjectKind::of(head.api_version.as_deref(), &head.kind);
        let object = Object::read(kind.ok_or_else(|| self.unknown(file, &head))?, &InFile(self, file))?;
        if let Object::ClusterNetwork(network) = &object
            && let Err(source) = network.resolve()
        {
            return Err(ObjectError::Network { file: file.into(), line: self.first_line(), source });
        }
        // YAML aliases and default values can expand a short document into a large object.
        if serde_json::to_vec(&object).is_ok_and(|json| json.len() > MAX_OBJECT) {
            return Err(ObjectError::TooLarge { file: file.into(), line: self.first_line() });
        }
        Ok(object.from_source(Some(Source::new(file, self.first_line()))))
    }

    fn checked<T: DeserializeOwned + Checked>(&self, file: &str) -> Result<T, ObjectError> {
        let object: T = self.read(file)?;
        match refusal_in_file(&object, self.text) {
            None => Ok(object),
            Some(Diagnostic { line, column, message: reason }) => {
                Err(ObjectError::Text { file: file.into(), line: self.offset + line, column, reason })
            }
        }
    }

    fn unknown(&self, file: &str, head: &Head) -> ObjectError {
        let short = |text: &str| text.chars().take(64).collect::<String>();
        let kind = short(&head.kind);
        // The kind may have a known name but belong to another API group.
        let same_name = ObjectKind::ALL.iter().filter(|known| known.name() == head.kind);
        let versions = same_name.map(|known| known.api_version()).collect::<Vec<_>>().join(" or ");
        let reason = match &head.api_version {
            Some(version) if !versions.is_empty() => {
                format!("apiVersion {:?} is not supported for {kind}; write {versions}", short(version))
            }
            _ => {
                let known = ObjectKind::ALL.map(|kind| kind.to_string()).join(", ");
                format!("kind {kind:?} is not known; this release supports {known}")
            }
        };
        ObjectError::Text { file: file.into(), line: self.first_line(), column: 1, reason }
    }

    fn read<T: DeserializeOwned>(&self, file: &str) -> Result<T, ObjectError> {
        from_yaml(self.text).map_err(|error| self.mistake(file, &error))
    }

    /// Converts a YAML parser error into an error with its position in the file.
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

    /// Returns true if the document contains `{{ }}` placeholders, as an unrendered Helm template does.
    fn is_template(&self) -> bool {
        self.text.contains("{{") && self.text.contains("}}")
    }

    fn first_line(&self) -> u64 {
        let blank = self.text.lines().take_while(|l| l.trim().is_empty() || l.trim_start().starts_with('#'));
        self.offset + blank.count() as u64 + 1
    }
}

const TEMPLATE: &str =
    "this is a template (it contains `{{`); render it first, for example with `helm template`";
