//! Lists of names in messages, which end in "and N more" if they are long.

use std::fmt;

/// Maximum number of names that [`Names::of`] lists.
const MAX_LISTED: usize = 5;

/// A list of names for a message. Displays the first few names, followed by "and N more" for the rest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Names {
    first: Vec<String>,
    count: usize,
}

impl Names {
    /// Sorts the names, and lists the first five.
    pub fn of<T: Ord + ToString>(names: impl IntoIterator<Item = T>) -> Names {
        let mut names: Vec<T> = names.into_iter().collect();
        names.sort_unstable();
        Names::first(MAX_LISTED, names.into_iter())
    }

    /// Lists the first `limit` names in the given order.
    pub fn first(limit: usize, names: impl ExactSizeIterator<Item = impl ToString>) -> Names {
        Names { count: names.len(), first: names.take(limit).map(|name| name.to_string()).collect() }
    }

    /// Sets the total, for a list that was already shortened.
    #[must_use]
    pub fn among(self, total: u64) -> Names {
        Names { count: usize::try_from(total).unwrap_or(usize::MAX).max(self.first.len()), ..self }
    }

    /// Returns the total, including the names that are not listed.
    pub fn count(&self) -> usize {
        self.count
    }
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.first.join(", "))?;
        match self.count - self.first.len() {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_names_are_counted() {
        assert_eq!(Names::of(["n2", "n1"]).to_string(), "n1, n2");
        let many = Names::of((1000..6000).map(|number| format!("n{number}")));
        assert_eq!(many.count(), 5000);
        assert_eq!(many.to_string(), "n1000, n1001, n1002, n1003, n1004 and 4995 more");
        assert_eq!(Names::first(1, ["n2", "n1"].iter()).among(7).to_string(), "n2 and 6 more");
    }
}
