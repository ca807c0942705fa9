//! The annotation that makes several policies in Kubernetes one change.

use std::fmt;

pub const CHANGE_ANNOTATION: &str = "tartan.dev/change";

/// The value of [`CHANGE_ANNOTATION`], written as `STARTED/SIZE` or `STARTED/SIZE/delete`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeMark {
    /// The start of the change in milliseconds since 1970, which also identifies it.
    pub started_ms: u64,
    /// The number of policies that the change writes or deletes.
    pub size: usize,
    /// True if the change is about to delete this policy.
    pub is_deletion: bool,
}

impl ChangeMark {
    pub fn parse(text: &str) -> Option<ChangeMark> {
        let of_deletion = text.strip_suffix("/delete");
        let (started_ms, size) = of_deletion.unwrap_or(text).split_once('/')?;
        Some(ChangeMark {
            started_ms: started_ms.parse().ok()?,
            size: size.parse().ok()?,
            is_deletion: of_deletion.is_some(),
        })
    }
}

impl fmt::Display for ChangeMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_deletion { "/delete" } else { "" };
        write!(f, "{}/{}{suffix}", self.started_ms, self.size)
    }
}
