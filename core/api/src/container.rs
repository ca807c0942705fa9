//! Maps Docker and podman containers to Tartan's model: pod names, labels, DNS names and interface options. Also builds
//! the command that creates a Docker network.

use std::collections::BTreeMap;

use tartan_model::{Cidr, ContainerId, Family, MAX_EXTRA_ADDRESSES, MAX_NAMES, Name, NameError, PodName};
use tartan_objects::label::{LabelError, LabelKey, LabelValue, shorten};
use thiserror::Error;

use crate::cni::MAX_LABELS;

pub use tartan_model::NAME_SERVERS;

/// The namespace of all Docker and podman containers.
pub const NAMESPACE: &str = "default";

/// The labels in which Docker Compose records a container's project and service.
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";

/// Maximum length of a generated name in bytes, which is the limit for a DNS subdomain (RFC 1123).
const MAX_NAME: usize = 253;
/// The prefix of the options that set a label on a container.
const LABEL_PREFIX: &str = "tartan.";
/// The option that allows a container to use additional addresses.
pub const EXTRA_ADDRESSES: &str = "extra-addresses";
/// The prefix of Docker's own options.
const DOCKER_PREFIX: &str = "com.docker.";

/// An unsupported or invalid option on a container's network interface.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum OptionError {
    #[error("option {key:?} is not supported; use {EXTRA_ADDRESSES}, or give a label, as in tartan.app=web")]
    Unknown {
        /// The option's name, truncated for display.
        key: String,
    },
    /// The label's key or value is invalid, so no policy could select it.
    #[error("option {key}: {source}")]
    Label {
        /// The option's name, truncated for display.
        key: String,
        #[source]
        source: LabelError,
    },
    /// An entry of `extra-addresses` is neither an address nor a range.
    #[error(
        "option {EXTRA_ADDRESSES}: {0:?} is not an IP address or range; write, for example, 10.40.0.10+10.8.0.0/24"
    )]
    Address(String),
    /// `extra-addresses` has too many entries.
    #[error("option {EXTRA_ADDRESSES} has more than {MAX_EXTRA_ADDRESSES} entries; combine them into ranges")]
    AddressCount,
    /// The network is internal, and packets from an extra address would not be confined to it.
    #[error("option {EXTRA_ADDRESSES} is not supported in an internal network; remove it")]
    Internal,
    #[error("more than {MAX_LABELS} options set labels; remove some")]
    Count,
}

/// Returns the pod name for a container, in the namespace `default`. It is derived from the container's name or, if
/// that is unusable, from its ID.
///
/// # Errors
/// Fails if neither the name nor the ID contains a letter or digit.
pub fn pod_name_for(name: &str, container: &ContainerId) -> Result<PodName, NameError> {
    let name = sanitize_name(name).or_else(|_| sanitize_name(container.as_str()))?;
    Ok(PodName { namespace: NAMESPACE.parse()?, name })
}

/// Converts text to a valid name, replacing invalid characters if necessary: `quirky_Tesla` becomes `quirky-tesla`.
///
/// # Errors
/// Fails if the text contains no letter or digit.
pub fn sanitize_name(text: &str) -> Result<Name, NameError> {
    text.parse().or_else(|_| {
        let fit = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
        let whole: String = text.chars().map(fit).collect();
        // The string is now ASCII, so truncating it cannot split a character.
        let start = whole.trim_matches('-');
        start.get(..MAX_NAME).unwrap_or(start).trim_end_matches('-').parse()
    })
}

/// Converts a container's aliases to at most [`MAX_NAMES`] valid names, without duplicates.
pub fn valid_names<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<Name> {
    let mut names = Vec::new();
    for name in texts.into_iter().filter_map(|text| sanitize_name(text).ok()) {
        if names.len() < MAX_NAMES && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// The error for a container with more labels than policies can see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("it has {0} labels, and at most {MAX_LABELS} are allowed; remove some")]
pub struct TooManyLabels(usize);

/// Returns the labels that are valid in policy selectors.
///
/// # Errors
/// Fails if there are more than [`MAX_LABELS`], because a policy could miss the container without one of them.
pub fn valid_labels(mut labels: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, TooManyLabels> {
    labels.retain(|key, value| check_label(key, value).is_ok());
    if labels.len() > MAX_LABELS { Err(TooManyLabels(labels.len())) } else { Ok(labels) }
}

/// The options of a container's interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InterfaceOptions {
    /// Labels for policies: the option `tartan.app=web` gives the label `app=web`.
    pub labels: BTreeMap<String, String>,
    /// The ranges of the option `extra-addresses`, without overlaps.
    pub extra_addresses: Vec<Cidr>,
}

impl InterfaceOptions {
    /// Parses the options of an interface, skipping Docker's own. `is_internal` is true if the network is internal.
    ///
    /// # Errors
    /// Fails if an option is unknown or invalid.
    pub fn parse<'a>(
        options: impl IntoIterator<Item = (&'a str, &'a str)>,
        is_internal: bool,
    ) -> Result<InterfaceOptions, OptionError> {
        let mut parsed = InterfaceOptions::default();
        for (key, value) in options.into_iter().filter(|(key, _)| !key.starts_with(DOCKER_PREFIX)) {
            if key == EXTRA_ADDRESSES {
                parsed.extra_addresses =
                    if is_internal { Err(OptionError::Internal) } else { parse_ranges(value) }?;
                continue;
            }
            let label =
                key.strip_prefix(LABEL_PREFIX).ok_or_else(|| OptionError::Unknown { key: shorten(key) })?;
            check_label(label, value).map_err(|source| OptionError::Label { key: shorten(key), source })?;
            parsed.labels.insert(label.to_owned(), value.to_owned());
        }
        if parsed.labels.len() > MAX_LABELS { Err(OptionError::Count) } else { Ok(parsed) }
    }
}

/// Parses a list of addresses and ranges. A comma ends an option on the command line, so `+` and spaces also separate
/// entries.
fn parse_ranges(text: &str) -> Result<Vec<Cidr>, OptionError> {
    let parse = |entry: &str| {
        let range = entry.parse().map(Cidr::host).or_else(|_| entry.parse());
        range.map_err(|_| OptionError::Address(shorten(entry)))
    };
    let entries = text.split(['+', ',', ' ']).filter(|entry| !entry.is_empty());
    match entries.map(parse).collect::<Result<Vec<Cidr>, _>>()? {
        ranges if ranges.is_empty() => Err(OptionError::Address(String::new())),
        ranges if ranges.len() > MAX_EXTRA_ADDRESSES => Err(OptionError::AddressCount),
        ranges => Ok(Cidr::aggregate(ranges)),
    }
}

fn check_label(key: &str, value: &str) -> Result<(), LabelError> {
    LabelKey::try_from(key.to_owned())?;
    LabelValue::try_from(value.to_owned())?;
    Ok(())
}

/// Returns the command that creates a Docker network with these ranges.
pub fn network_command(name: &str, subnets: &[Cidr]) -> String {
    let has_ipv6 = subnets.iter().any(|subnet| subnet.family() == Family::Ipv6);
    let ipv6 = if has_ipv6 { " --ipv6" } else { "" };
    let ranges: String = subnets.iter().map(|subnet| format!(" --subnet {subnet}")).collect();
    format!("docker network create -d tartan --ipam-driver tartan{ipv6}{ranges} {name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: &str, container: &str) -> String {
        pod_name_for(name, &container.parse().unwrap()).unwrap().to_string()
    }

    #[test]
    fn pod_name_is_derived_from_the_container() {
        assert_eq!(named("web", "c1"), "default/web");
        assert_eq!(named("/quirky_Tesla", "c1"), "default/quirky-tesla");
        assert_eq!(named("___", "A_b.C-"), "default/a-b-c");
        assert_eq!(named("", &"F".repeat(256)), format!("default/{}", "f".repeat(253)));
    }

    #[test]
    fn names_are_deduplicated_and_limited() {
        let names = |texts: &[&str]| {
            valid_names(texts.iter().copied()).iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(names(&["db", "my_db", "", "my-db", "db"]), ["db", "my-db"]);
        let many: Vec<String> = (0..2 * MAX_NAMES).map(|number| format!("n{number}")).collect();
        assert_eq!(names(&many.iter().map(String::as_str).collect::<Vec<_>>()).len(), MAX_NAMES);
    }

    #[test]
    fn invalid_labels_are_dropped_and_too_many_are_refused() {
        let labels = [("app", "web"), ("org.opencontainers.image.title", "a web server"), ("a b", "c")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let valid = valid_labels(labels.into()).unwrap();
        assert_eq!(valid.into_iter().collect::<Vec<_>>(), [("app".to_owned(), "web".to_owned())]);
        let many = |count| (0..count).map(|number| (format!("l{number}"), String::new())).collect();
        assert_eq!(valid_labels(many(256)).map(|labels| labels.len()), Ok(256));
        assert_eq!(valid_labels(many(257)), Err(TooManyLabels(257)));
    }

    fn option_labels<'a>(
        options: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<BTreeMap<String, String>, OptionError> {
        InterfaceOptions::parse(options, false).map(|options| options.labels)
    }

    #[test]
    fn extra_addresses_are_merged_into_ranges() {
        let parse = |text: &str| {
            InterfaceOptions::parse([(EXTRA_ADDRESSES, text)], false).map(|it| it.extra_addresses)
        };
        let expected = ["10.8.0.0/24", "10.40.0.10/32", "fd00:8::/64"].map(|range| range.parse().unwrap());
        assert_eq!(parse("10.40.0.10+10.8.0.0/24, 10.8.0.7 fd00:8::/64"), Ok(expected.to_vec()));
        for wrong in ["", "web", "10.8.0.0/33"] {
            assert_eq!(parse(wrong), Err(OptionError::Address(wrong.into())));
        }
        assert_eq!(parse(&"10.0.0.1+".repeat(MAX_EXTRA_ADDRESSES + 1)), Err(OptionError::AddressCount));
        assert_eq!(
            InterfaceOptions::parse([(EXTRA_ADDRESSES, "10.0.0.1")], true),
            Err(OptionError::Internal)
        );
    }

    #[test]
    fn label_options_are_parsed_and_unknown_options_rejected() {
        let docker = ("com.docker.network.endpoint.exposedports", "[]");
        let labels = option_labels([("tartan.app", "web"), docker, ("tartan.example.com/tier", "db")]);
        let labels: Vec<String> =
            labels.unwrap().iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(labels, ["app=web", "example.com/tier=db"]);
        let refused = |key: &str, value: &str| option_labels([(key, value)]).unwrap_err().to_string();
        assert_eq!(
            refused("app", "web"),
            r#"option "app" is not supported; use extra-addresses, or give a label, as in tartan.app=web"#
        );
        assert!(
            refused("tartan.app", "a b")
                .starts_with(r#"option tartan.app: "a b" is not a valid label value"#)
        );
        assert!(refused("tartan.", "a").starts_with(r#"option tartan.: "" is not a valid label key"#));
        let many: Vec<String> = (0..=MAX_LABELS).map(|number| format!("tartan.l{number}")).collect();
        assert_eq!(option_labels(many.iter().map(|key| (key.as_str(), ""))), Err(OptionError::Count));
    }

    #[test]
    fn network_command_lists_every_subnet() {
        let subnets = ["10.244.0.0/16", "fd00:10:244::/56"].map(|subnet| subnet.parse().unwrap());
        assert_eq!(
            network_command("NAME", &subnets[..1]),
            "docker network create -d tartan --ipam-driver tartan --subnet 10.244.0.0/16 NAME"
        );
        assert!(
            network_command("NAME", &subnets)
                .contains(" --ipv6 --subnet 10.244.0.0/16 --subnet fd00:10:244::/56 ")
        );
    }
}
