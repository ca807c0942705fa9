//! Test case files for `tartan policy test`: lists of connections with their expected verdicts.

use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_saphyr::Spanned;
use tartan_api::explain::{Explain, Party, RuleName, Target, Verdict};
use tartan_model::{Family, ProtocolNumber};
use tartan_objects::http::HttpRequest;
use tartan_objects::object;

use crate::args::icmp;
use crate::input::files::{self, BadInput};

/// A test case: a connection and its expected verdict.
pub(crate) struct Expected {
    /// Location of the test case, as `FILE:LINE`.
    pub(super) place: String,
    written: Written,
    pub(super) asked: Explain,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Written {
    from: String,
    to: String,
    #[serde(default)]
    protocol: Option<String>,
    #[serde(default)]
    family: Option<Family>,
    #[serde(default)]
    source_port: Option<u16>,
    #[serde(default)]
    icmp: Option<String>,
    #[serde(default)]
    http: Option<String>,
    verdict: Verdict,
}

/// A failed test case: a connection whose verdict differs from the expected one.
#[derive(Debug, Serialize)]
pub(crate) struct Difference {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) protocol: String,
    /// The HTTP request, if the test case has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) http: Option<String>,
    pub(crate) expected: Verdict,
    pub(crate) found: Verdict,
    /// The rule that decided the verdict, or `None` if no policy applies to the connection.
    pub(crate) rule: Option<RuleName>,
    /// Location of the test case, as `FILE:LINE`.
    pub(crate) place: String,
}

/// Reads the test cases from a YAML file.
///
/// # Errors
/// Fails if the file is unreadable, empty or invalid. The error gives the location of the first mistake.
pub(crate) fn read(path: &Path) -> Result<Vec<Expected>, BadInput> {
    let (file, text) = files::text(path).map_err(BadInput::File)?;
    let parts = object::documents(&text);
    let mut all = Vec::new();
    let aliases = object::AliasBudget::default();
    for part in parts {
        if !aliases.admits(part.text) {
            return Err(BadInput::File(format!(
                "{file}:{}: {}",
                part.offset + 1,
                object::AliasBudget::EXCEEDED
            )));
        }
        let list: Vec<Spanned<Written>> = object::from_yaml(part.text).map_err(|error| {
            let (line, column) = error.location().map_or((1, 1), |at| (at.line(), at.column()));
            let reason = object::reason(&error.to_string());
            BadInput::File(format!("{file}:{}:{column}: {reason}", part.offset + line))
        })?;
        for one in list {
            let place = format!("{file}:{}", part.offset + one.referenced.line());
            match one.value.asked() {
                Ok(asked) => all.push(Expected { place, written: one.value, asked }),
                Err(reason) => return Err(BadInput::File(format!("{place}: {reason}"))),
            }
        }
    }
    if all.is_empty() {
        return Err(BadInput::File(format!(
            "{file}: no test cases found; write a list of connections with their expected verdicts"
        )));
    }
    Ok(all)
}

impl Written {
    fn asked(&self) -> Result<Explain, String> {
        let target: Target = self.to.parse().map_err(text)?;
        let icmp = self.icmp.as_deref().map(icmp).transpose()?;
        let usual = if icmp.is_some() { "icmp" } else { "tcp" };
        let protocol: ProtocolNumber = self.protocol.as_deref().unwrap_or(usual).parse().map_err(text)?;
        if protocol.has_ports() != target.port.is_some() {
            let what =
                if protocol.has_ports() { "needs a port in `to`, as in web:80" } else { "has no ports" };
            return Err(format!("{protocol} {what}"));
        }
        let http: Option<HttpRequest> = self.http.as_deref().map(str::parse).transpose().map_err(text)?;
        if http.is_some() && protocol != ProtocolNumber(6) {
            return Err("HTTP requests need tcp: omit `http` or the protocol".into());
        }
        Ok(Explain {
            source: self.from.parse().map_err(text)?,
            destination: target.party,
            port: target.port.unwrap_or_default(),
            protocol,
            family: self.family,
            source_port: self.source_port,
            icmp,
            http,
        })
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

impl Expected {
    /// Takes a server such as `api.example.com` as a DNS name, if `is_unknown` says that no pod has that name.
    pub(super) fn by_name_if(mut self, is_unknown: impl FnOnce(&Party) -> bool) -> Expected {
        if let Party::Pod(pod) = &self.asked.destination
            && pod.name.as_str().contains('.')
            && !self.written.to.contains('/')
            && let Ok(name) = pod.name.as_str().parse()
            && is_unknown(&self.asked.destination)
        {
            self.asked.destination = Party::Name(name);
        }
        self
    }

    /// Evaluates the connection with `ask`. Returns the difference, or `None` if the verdict is the expected one.
    ///
    /// # Errors
    /// Fails if `ask` cannot evaluate the connection. The error includes the location of the test case.
    pub(crate) fn compare(
        &self,
        ask: impl FnOnce(&Explain) -> Result<(Verdict, Option<RuleName>)>,
    ) -> Result<Option<Difference>> {
        let (found, rule) = ask(&self.asked).with_context(|| self.place.clone())?;
        let Written { from, to, verdict: expected, .. } = &self.written;
        let difference = || Difference {
            from: from.clone(),
            to: to.clone(),
            protocol: self.asked.protocol.word(),
            http: self.asked.http.as_ref().map(ToString::to_string),
            expected: *expected,
            found,
            rule,
            place: self.place.clone(),
        };
        Ok((found != *expected).then(difference))
    }
}

#[cfg(test)]
mod tests {
    use tartan_docs::{Block, blocks};

    use super::*;

    #[test]
    fn test_cases_in_the_documentation_parse() {
        let folder = tempfile::tempdir().unwrap();
        let mut count = 0;
        let is_list = |block: &&Block| block.language == "yaml" && block.text.starts_with("- ");
        for block in blocks().iter().filter(is_list) {
            let file = folder.path().join("expected.yaml");
            std::fs::write(&file, &block.text).unwrap();
            count += read(&file).unwrap_or_else(|error| panic!("{}: {error}", block.place)).len();
        }
        assert!(count > 0);
    }

    #[test]
    fn errors_include_the_line_number() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("expected.yaml");
        let refused = |text: &str| {
            std::fs::write(&file, text).unwrap();
            let error = read(&file).err().expect(text).to_string();
            error.strip_prefix(&format!("{}:", file.display())).expect(&error).to_owned()
        };
        let good =
            "- {from: web, to: 'db:5432', verdict: allow}\n- {from: web, to: db, icmp: '8', verdict: deny}\n";
        std::fs::write(&file, good).unwrap();
        assert_eq!(read(&file).ok().map(|list| list.len()), Some(2));
        std::fs::write(&file, format!("---\n{good}---\n{good}---\n")).unwrap();
        let places = read(&file).ok().map(|list| list.into_iter().map(|one| one.place).collect::<Vec<_>>());
        assert!(places.is_some_and(|places| places.len() == 4 && places[3].ends_with(":6")));
        let wrong = refused(&format!("{good}- {{from: web, to: db, verdict: allow}}\n"));
        assert_eq!(wrong, "3: tcp needs a port in `to`, as in web:80");
        assert!(refused("- {from: web, to: 'db:1', verdict: maybe}\n").starts_with("1:"));
        assert!(refused("- {from: web, to: 'db:1', port: 7, verdict: deny}\n").starts_with("1:"));
        assert!(
            refused("- {from: A B, to: 'db:1', verdict: deny}\n")
                .starts_with("1: \"A B\" is not an IP address")
        );
        let udp = refused("- {from: web, to: 'db:1', protocol: udp, http: GET /, verdict: deny}\n");
        assert!(udp.starts_with("1: HTTP requests need tcp"), "{udp}");
        assert!(refused("- {from: web, to: 'db:1', http: GET, verdict: deny}\n").starts_with("1: \"GET\""));
    }
}
