//! A node's simulated disk. Writes that have not been made durable are lost in a power failure.

use std::collections::BTreeMap;

/// A key and its value, or `None` if the key is absent.
type Entry = (String, Option<Vec<u8>>);

#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    entries: BTreeMap<String, Vec<u8>>,
    /// The previous values of the entries written since the last durable write.
    undo: Vec<Entry>,
}

impl Disk {
    pub(super) fn write(&mut self, entries: Vec<Entry>, is_durable: bool) {
        for (key, value) in entries {
            let before = match value {
                Some(value) => self.entries.insert(key.clone(), value),
                None => self.entries.remove(&key),
            };
            self.undo.push((key, before));
        }
        if is_durable {
            self.undo.clear();
        }
    }

    pub(super) fn lose_power(&mut self) {
        while let Some((key, before)) = self.undo.pop() {
            match before {
                Some(value) => self.entries.insert(key, value),
                None => self.entries.remove(&key),
            };
        }
    }

    pub(super) fn entries(&self) -> Vec<(String, Vec<u8>)> {
        self.entries.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}
