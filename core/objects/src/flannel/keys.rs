//! Reads the keys of a JSON object as Go does, and tracks their positions. Keys are case-insensitive, the last
//! duplicate wins, and `null` counts as absent.

use serde_json::{Map, Value};

use super::{FlannelError, Note, kind_of};

/// The unread keys of a JSON object. Reading a key removes it.
#[derive(Debug)]
pub(super) struct Keys<'a> {
    text: &'a str,
    /// The byte offset in `text` at which the object begins.
    from: usize,
    /// True if this is the nested `Backend` object, whose keys appear in messages with the prefix `Backend.`.
    is_backend: bool,
    values: Map<String, Value>,
    /// The byte offset of each key that has been read.
    taken: Vec<(&'static str, usize)>,
}

impl<'a> Keys<'a> {
    /// Parses `text` as a JSON object.
    pub(super) fn read(text: &'a str) -> Result<Keys<'a>, FlannelError> {
        let value: Value = serde_json::from_str(text).map_err(|error| {
            let message = error.to_string();
            let reason = message.split(" at line ").next().unwrap_or_default().to_string();
            FlannelError::Text { at: (error.line().max(1), error.column().max(1)), reason }
        })?;
        match value {
            Value::Object(values) => Ok(Keys { text, from: 0, is_backend: false, values, taken: Vec::new() }),
            other => {
                let reason = format!("expected an object with flannel's keys, found {}", kind_of(&other));
                Err(FlannelError::Text { at: (1, 1), reason })
            }
        }
    }

    /// Removes a key and returns the nested object that is its value.
    pub(super) fn object(&mut self, key: &'static str) -> Result<Option<Keys<'a>>, FlannelError> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::Object(values)) => {
                let from = self.offset(key).unwrap_or(0);
                Ok(Some(Keys { text: self.text, from, is_backend: true, values, taken: Vec::new() }))
            }
            Some(other) => Err(self.wrong(key, format!("expected an object, found {}", kind_of(&other)))),
        }
    }

    pub(super) fn text(&mut self, key: &'static str) -> Result<Option<String>, FlannelError> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(self.wrong(key, format!("expected a string, found {}", kind_of(&other)))),
        }
    }

    pub(super) fn flag(&mut self, key: &'static str) -> Result<Option<bool>, FlannelError> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::Bool(flag)) => Ok(Some(flag)),
            Some(other) => Err(self.wrong(key, format!("expected true or false, found {}", kind_of(&other)))),
        }
    }

    pub(super) fn number(&mut self, key: &'static str) -> Result<Option<u64>, FlannelError> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::Number(number)) if number.is_u64() => Ok(number.as_u64()),
            Some(other) => {
                let there = if other.is_number() { "another kind of number" } else { kind_of(&other) };
                Err(self.wrong(key, format!("expected a non-negative integer, found {there}")))
            }
        }
    }

    /// Removes a key, and returns true if it was present.
    pub(super) fn has(&mut self, key: &'static str) -> bool {
        self.take(key).is_some()
    }

    /// Adds a note about a key, with the key's position.
    pub(super) fn add_note(&self, words: &mut Vec<Note>, key: &'static str, says: impl Into<String>) {
        words.push(Note {
            key: self.full(key),
            at: self.offset(key).map(|at| self.position(at)),
            message: says.into(),
        });
    }

    /// Adds an "unknown key" note for each key that has not been read.
    pub(super) fn unknown(&self, words: &mut Vec<Note>) {
        for (key, _) in self.values.iter().filter(|(_, value)| !value.is_null()) {
            let at = find(self.text.get(self.from..).unwrap_or_default(), key)
                .map(|at| self.position(self.from + at));
            let shown: String = key.chars().take(40).collect();
            let says = format!("{shown:?} is not a flannel key; ignored");
            words.push(Note { key: if self.is_backend { "Backend" } else { "key" }, at, message: says });
        }
    }

    /// Returns the error for an invalid value of `key`.
    pub(super) fn wrong(&self, key: &'static str, reason: impl ToString) -> FlannelError {
        FlannelError::Text { at: self.at(key), reason: format!("{}: {}", self.full(key), reason.to_string()) }
    }

    /// Returns the line and column of a key, counted from 1.
    pub(super) fn at(&self, key: &'static str) -> (usize, usize) {
        self.offset(key).map_or((1, 1), |at| self.position(at))
    }

    fn take(&mut self, key: &'static str) -> Option<Value> {
        let names = self.values.keys().filter(|name| name.eq_ignore_ascii_case(key)).cloned();
        let mut found = None;
        for name in names.collect::<Vec<_>>() {
            if let Some(at) = find(self.text.get(self.from..).unwrap_or_default(), &name) {
                self.taken.push((key, self.from + at));
            }
            found = self.values.remove(&name).filter(|value| !value.is_null()).or(found);
        }
        found
    }

    fn offset(&self, key: &'static str) -> Option<usize> {
        self.taken.iter().rev().find(|(taken, _)| *taken == key).map(|(_, at)| *at)
    }

    fn position(&self, at: usize) -> (usize, usize) {
        let before = self.text.get(..at).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        (line, before.chars().rev().take_while(|c| *c != '\n').count() + 1)
    }

    fn full(&self, key: &'static str) -> &'static str {
        const BACKEND_KEYS: [(&str, &str); 16] = [
            ("Type", "Backend.Type"),
            ("VNI", "Backend.VNI"),
            ("Port", "Backend.Port"),
            ("GBP", "Backend.GBP"),
            ("DirectRouting", "Backend.DirectRouting"),
            ("Learning", "Backend.Learning"),
            ("MTU", "Backend.MTU"),
            ("MacPrefix", "Backend.MacPrefix"),
            ("Name", "Backend.Name"),
            ("PSK", "Backend.PSK"),
            ("ListenPort", "Backend.ListenPort"),
            ("ListenPortV6", "Backend.ListenPortV6"),
            ("Mode", "Backend.Mode"),
            ("PersistentKeepaliveInterval", "Backend.PersistentKeepaliveInterval"),
            ("UDPEncap", "Backend.UDPEncap"),
            ("ESPProposal", "Backend.ESPProposal"),
        ];
        let known = BACKEND_KEYS.iter().find(|(name, _)| self.is_backend && *name == key);
        known.map_or(key, |(_, full)| full)
    }
}

/// Returns the byte offset of a key in JSON text: its quoted name, followed by a colon.
fn find(text: &str, key: &str) -> Option<usize> {
    let quoted = serde_json::to_string(key).ok()?;
    let mut from = 0;
    while let Some(at) = text.get(from..)?.find(&quoted) {
        let end = from + at + quoted.len();
        if text.get(end..)?.trim_start().starts_with(':') {
            return Some(from + at);
        }
        from = end;
    }
    None
}
