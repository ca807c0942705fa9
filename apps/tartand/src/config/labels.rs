//! Parses the node's labels: a table in the configuration file, or `KEY=VALUE,…` as a flag.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::Deserialize;
use tartan_objects::label::{LabelChange, LabelError, Labels, MAX_LABELS};

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Labels")]
pub(super) struct NodeLabels(Labels);

impl NodeLabels {
    /// Returns the labels as plain strings, the form in which the node publishes them.
    pub(super) fn texts(self) -> BTreeMap<String, String> {
        self.0.into_iter().map(|(key, value)| (key.into(), value.into())).collect()
    }
}

impl TryFrom<Labels> for NodeLabels {
    type Error = LabelError;
    fn try_from(labels: Labels) -> Result<Self, LabelError> {
        if labels.len() > MAX_LABELS { Err(LabelError::Count) } else { Ok(NodeLabels(labels)) }
    }
}

impl FromStr for NodeLabels {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let mut labels = Labels::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let label = part.parse::<LabelChange>().map_err(|error| format!("{part:?}: {error}"))?;
            let value = label.value.ok_or_else(|| format!("{part:?} removes a label; write KEY=VALUE"))?;
            labels.insert(label.key, value);
        }
        NodeLabels::try_from(labels).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Deserialize)]
    struct File {
        labels: NodeLabels,
    }

    #[test]
    fn the_flag_and_the_table_give_the_same_labels() {
        let flag: NodeLabels = "rack=r1,example.com/tier=".parse().unwrap();
        let file: File = toml::from_str("labels = {rack = \"r1\", \"example.com/tier\" = \"\"}").unwrap();
        assert_eq!(flag, file.labels);
        let texts = [("example.com/tier", ""), ("rack", "r1")];
        let texts = BTreeMap::from(texts.map(|(key, value)| (key.to_owned(), value.to_owned())));
        assert_eq!(flag.texts(), texts);
        assert_eq!("".parse(), Ok(NodeLabels::default()));
        for wrong in ["rack", "rack-", "a b=c", "rack=r 1"] {
            assert!(wrong.parse::<NodeLabels>().is_err(), "{wrong}");
        }
        assert!(toml::from_str::<File>("labels = {\"a b\" = \"c\"}").is_err());
    }

    #[test]
    fn the_number_of_labels_is_limited() {
        let labels = |count: usize| (0..count).map(|at| format!("l{at}=x,")).collect::<String>();
        assert!(labels(MAX_LABELS).parse::<NodeLabels>().is_ok());
        assert!(labels(MAX_LABELS + 1).parse::<NodeLabels>().is_err());
    }
}
