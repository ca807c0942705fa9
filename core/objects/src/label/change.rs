//! Label changes in the syntax of the command line.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

use super::{LabelError, LabelKey, LabelValue, Labels};

/// A label that is set or removed, written `key=value` or `key-`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelChange {
    pub key: LabelKey,
    /// The new value, or `None` to remove the label.
    pub value: Option<LabelValue>,
}

/// The error for a string that is not a valid label change.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum InvalidLabelChange {
    #[error("write KEY=VALUE to set a label, as in app=web, or KEY- to remove it")]
    Form,
    /// The key or the value is invalid.
    #[error(transparent)]
    Label(#[from] LabelError),
}

impl LabelChange {
    /// Sets or removes the label, and leaves other labels unchanged.
    pub fn apply(&self, labels: &mut Labels) {
        match &self.value {
            Some(value) => drop(labels.insert(self.key.clone(), value.clone())),
            None => drop(labels.remove(&self.key)),
        }
    }
}

impl FromStr for LabelChange {
    type Err = InvalidLabelChange;
    fn from_str(text: &str) -> Result<LabelChange, InvalidLabelChange> {
        if let Some((key, value)) = text.split_once('=') {
            let (key, value) = (key.to_owned().try_into()?, value.to_owned().try_into()?);
            return Ok(LabelChange { key, value: Some(value) });
        }
        let key = text.strip_suffix('-').ok_or(InvalidLabelChange::Form)?;
        Ok(LabelChange { key: key.to_owned().try_into()?, value: None })
    }
}

impl fmt::Display for LabelChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "{}={}", self.key.as_str(), value.as_str()),
            None => write!(f, "{}-", self.key.as_str()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_sets_or_removes_a_label() {
        for text in ["app=web", "app=", "example.com/tier-", "a-b-"] {
            assert_eq!(text.parse::<LabelChange>().unwrap().to_string(), text);
        }
        for text in ["app", "=web", "-", "app=a b", "-app=web", "app--"] {
            assert!(text.parse::<LabelChange>().is_err(), "{text}");
        }
    }
}
