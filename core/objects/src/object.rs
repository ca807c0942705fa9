//! Reading the objects that people write: YAML or JSON, one or several in a text, errors with line and column.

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

use crate::calico::{Checked, Remark, refusal_in_file};
use crate::cluster_policy::ClusterPolicySpec;
use crate::meta::Source;
use crate::network::NetworkError;

pub(crate) use define::ObjectReader;
pub use define::ObjectType;
pub use key::ObjectKey;
pub use kind::NoKind;
pub use table::{Object, ObjectKind, PolicyObject, PolicyObjectKind};
pub use yaml::{AliasBudget, from_yaml, options, reason};

/// The largest text that is read: 1 MiB.
pub const MAX_TEXT: usize = 1 << 20;
/// The most objects in one text.
pub const MAX_OBJECTS: usize = 10_000;
/// The largest object in bytes of JSON, which stores keep: 1000 KiB.
pub const MAX_OBJECT: usize = 1000 << 10;

impl Object {
    /// Returns `NAME`, or `NAMESPACE/NAME` for a namespaced object.
    pub fn name(&self) -> String {
        self.metadata().object_name().to_string()
    }

    /// Returns the object's namespace for changing, or `None` if its kind has no namespaces.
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

    /// Whether it says the same as another, wherever the two were written.
    pub fn says_the_same(&self, other: &Object) -> bool {
        self == other || self.clone().from_source(None) == other.clone().from_source(None)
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

    /// Returns the reason why Calico would reject this object, and `apply` does. An object that is already stored stays in force.
    pub fn hazard(&self) -> Option<String> {
        let mistake = match self {
            PolicyObject::CalicoNetworkPolicy(policy) => policy.not_in_files(),
            PolicyObject::GlobalNetworkPolicy(policy) => policy.not_in_files(),
            PolicyObject::Profile(profile) => profile.not_in_files(),
            PolicyObject::Tier(tier) => tier.not_in_files(),
            _ => None,
        };
        mistake.map(|(_, reason)| reason)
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
    #[error("{file}:{line}: the object is larger than {} KiB; split it", MAX_OBJECT >> 10)]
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
    #[error("{file}: no object found; expected one with apiVersion, kind and metadata")]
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
        let object = Object::read(kind.ok_or_else(|| self.unknown(file, &head))?, &InFile(self, file))?;
        if let Object::ClusterNetwork(network) = &object
            && let Err(source) = network.resolve()
        {
            return Err(ObjectError::Network { file: file.into(), line: self.first_line(), source });
        }
        // A short text may stand for much: by aliases, and by what is filled in.
        if serde_json::to_vec(&object).is_ok_and(|json| json.len() > MAX_OBJECT) {
            return Err(ObjectError::TooLarge { file: file.into(), line: self.first_line() });
        }
        Ok(object.from_source(Some(Source::new(file, self.first_line()))))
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

const TEMPLATE: &str =
    "this is a template (it contains `{{`); render it first, for example with `helm template`";
