//! Matches the requests that a proxy sees (HTTP method, path and host) against the conditions of a rule.

mod path;

use tartan_model::ObjectName;
use tartan_objects::http::{HttpRequest, Pattern, RequestMatch, TextMatch};

use crate::form::Action;

/// A request for which a proxy needs an authorization decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyRequest {
    /// The HTTP request, or `None` for a TCP connection that does not carry HTTP.
    pub http: Option<NormalizedRequest>,
    /// True if the proxy is an Istio proxy, which also enforces AuthorizationPolicies itself.
    pub by_istio: bool,
}

/// An HTTP request, normalized for comparison with rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NormalizedRequest {
    method: String,
    /// The ways in which servers may interpret the path. `None` if the path is malformed or too ambiguous.
    paths: Option<Vec<String>>,
    /// In lowercase. Empty if the host is unknown.
    host: String,
}

/// The service account that a client's certificate names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Certificate {
    /// The certificate is not known yet, so the client could present any.
    Unknown,
    /// The client has no certificate, or its certificate names no service account.
    None,
    /// The certificate names this service account.
    Of(ObjectName),
}

impl From<&HttpRequest> for NormalizedRequest {
    fn from(request: &HttpRequest) -> NormalizedRequest {
        NormalizedRequest {
            method: request.method.clone(),
            paths: path::interpretations(&request.path),
            host: request.host.to_ascii_lowercase(),
        }
    }
}

/// Returns true if a request satisfies the condition of a rule with this action.
///
/// Matching fails closed. An unknown value matches deny rules and no others. If servers may interpret a method, path or
/// host in several ways, a deny rule matches if any interpretation does, and other rules match only if all do.
pub fn matches_request(condition: &RequestMatch, call: &ProxyRequest, action: Action) -> bool {
    let denies = action == Action::Deny;
    let RequestMatch { methods, paths, hosts, is_left_to_istio } = condition;
    // The rule has conditions that only Istio can check. An Istio proxy enforces the whole rule itself, so a deny rule
    // need not match here. With any other proxy, fail closed: only deny rules can match.
    if *is_left_to_istio && call.by_istio == denies {
        return false;
    }
    let Some(NormalizedRequest { method, paths: interpretations, host }) = &call.http else {
        let has_http_condition = !(methods.is_any() && paths.is_any() && hosts.is_any());
        return denies || (*is_left_to_istio && !has_http_condition);
    };
    let is_path = match interpretations {
        _ if paths.is_any() => true,
        Some(interpretations) => matches_interpretations(
            denies,
            interpretations.iter().map(|path| matches_patterns(paths, path, matches_path)),
        ),
        None => denies,
    };
    let is_host = match host.as_str() {
        _ if hosts.is_any() => true,
        "" => denies,
        host => {
            let comparisons: [fn(&Pattern, &str) -> bool; 2] = [matches_host, matches_host_without_dot];
            matches_interpretations(
                denies,
                comparisons.into_iter().map(|matches| matches_patterns(hosts, host, matches)),
            )
        }
    };
    let comparisons: [fn(&Pattern, &str) -> bool; 2] = [matches_text, matches_method];
    let is_method = matches_interpretations(
        denies,
        comparisons.into_iter().map(|matches| matches_patterns(methods, method, matches)),
    );
    is_path && is_host && is_method
}

/// Combines the results for each interpretation of a value: a deny rule needs one match, and other rules need all to
/// match.
fn matches_interpretations(denies: bool, mut interpretations: impl Iterator<Item = bool>) -> bool {
    if denies { interpretations.any(|matches| matches) } else { interpretations.all(|matches| matches) }
}

fn matches_patterns(condition: &TextMatch, text: &str, matches: fn(&Pattern, &str) -> bool) -> bool {
    let matches = |pattern: &Pattern| matches(pattern, text);
    (condition.any_of.is_empty() || condition.any_of.iter().any(matches))
        && !condition.none_of.iter().any(matches)
}

fn matches_text(pattern: &Pattern, text: &str) -> bool {
    match pattern {
        Pattern::Exact(expected) | Pattern::Template(expected) => text == expected,
        Pattern::Prefix(prefix) | Pattern::Begins(prefix) => text.starts_with(prefix),
        Pattern::Ends(suffix) => text.ends_with(suffix),
        Pattern::Any => !text.is_empty(),
    }
}

/// Matches a method case-insensitively. Some servers treat `delete` as `DELETE`, although methods are case-sensitive
/// (RFC 9110, section 9.1).
fn matches_method(pattern: &Pattern, method: &str) -> bool {
    matches_text(&with_text(pattern, str::to_ascii_uppercase), &method.to_ascii_uppercase())
}

/// Returns true if the pattern matches the host either with or without its port.
fn matches_host(pattern: &Pattern, host: &str) -> bool {
    let is_port = |port: &str| port.bytes().all(|digit| digit.is_ascii_digit());
    let without_port = host.rsplit_once(':').filter(|(_, port)| is_port(port)).map(|(name, _)| name);
    matches_text(pattern, host) || without_port.is_some_and(|name| matches_text(pattern, name))
}

/// Matches a host while ignoring a trailing dot, as some servers do (RFC 3986, section 3.2.2). The dot in a prefix
/// pattern such as `admin.*` is kept, because it does not end the name.
fn matches_host_without_dot(pattern: &Pattern, host: &str) -> bool {
    match pattern {
        Pattern::Begins(begin) if !begin.contains(':') => matches_host(pattern, &without_dot(host)),
        _ => matches_host(&with_text(pattern, without_dot), &without_dot(host)),
    }
}

fn without_dot(host: &str) -> String {
    let (name, port) = host.split_at(host.rfind(':').unwrap_or(host.len()));
    format!("{}{port}", name.strip_suffix('.').unwrap_or(name))
}

fn matches_path(pattern: &Pattern, path: &str) -> bool {
    match pattern {
        Pattern::Exact(text) => without_slash(path) == without_slash(text),
        Pattern::Prefix(text) => {
            let below = without_slash(path).strip_prefix(without_slash(text));
            below.is_some_and(|below| below.is_empty() || below.starts_with('/'))
        }
        Pattern::Template(template) => matches_template(template, path),
        other => matches_text(other, path),
    }
}

fn without_slash(path: &str) -> &str {
    path.strip_suffix('/').unwrap_or(path)
}

/// Returns true if a path matches a template. `{*}` matches one non-empty segment, and `{**}` matches one or more
/// segments.
fn matches_template(template: &str, path: &str) -> bool {
    let [template, path]: [Vec<&str>; 2] = [template, path].map(|text| text.split('/').collect());
    let matches =
        |(expected, found): (&&str, &&str)| expected == found || (*expected == "{*}" && !found.is_empty());
    let Some(before) = template.iter().position(|expected| *expected == "{**}") else {
        return template.len() == path.len() && template.iter().zip(&path).all(matches);
    };
    let after = template.len() - before - 1;
    path.len() >= template.len()
        && template.iter().zip(&path).take(before).all(matches)
        && template.iter().rev().zip(path.iter().rev()).take(after).all(matches)
}

/// Percent-decodes the path patterns of a condition, so that they can be compared with decoded request paths. A pattern
/// with an encoded slash becomes two patterns, because such a request has two interpretations.
pub(crate) fn decode_path_patterns(mut condition: RequestMatch) -> RequestMatch {
    let decoders: [fn(&str) -> Option<String>; 2] = [path::decoded, path::decoded_in_segments];
    let interpretations = |pattern: &Pattern| {
        let read = |decoded: fn(&str) -> Option<String>| {
            with_text(pattern, |path| decoded(path).unwrap_or_else(|| path.to_owned()))
        };
        let mut interpretations = Vec::from(decoders.map(read));
        interpretations.dedup();
        interpretations
    };
    let TextMatch { any_of, none_of } = &mut condition.paths;
    for patterns in [any_of, none_of] {
        *patterns = patterns.iter().flat_map(interpretations).collect();
    }
    condition
}

fn with_text(pattern: &Pattern, change: impl Fn(&str) -> String) -> Pattern {
    match pattern {
        Pattern::Exact(text) => Pattern::Exact(change(text)),
        Pattern::Prefix(text) => Pattern::Prefix(change(text)),
        Pattern::Begins(text) => Pattern::Begins(change(text)),
        Pattern::Ends(text) => Pattern::Ends(change(text)),
        Pattern::Template(text) => Pattern::Template(change(text)),
        Pattern::Any => Pattern::Any,
    }
}

/// Formats a request condition for display, for example `GET,HEAD /api/**`. Excluded values are prefixed with `!`.
pub(crate) fn describe_condition(condition: &RequestMatch) -> String {
    let RequestMatch { methods, paths, hosts, is_left_to_istio } = condition;
    let mut words = format!("{} {}", format_patterns(methods), format_patterns(paths));
    if !hosts.is_any() {
        words += &format!(" at {}", format_patterns(hosts));
    }
    if *is_left_to_istio {
        words += " with Istio-only conditions";
    }
    words
}

fn format_patterns(condition: &TextMatch) -> String {
    let word = |pattern: &Pattern| match pattern {
        Pattern::Exact(text) | Pattern::Template(text) => text.clone(),
        Pattern::Prefix(path) => format!("{}/**", without_slash(path)),
        Pattern::Begins(text) => format!("{text}*"),
        Pattern::Ends(text) => format!("*{text}"),
        Pattern::Any => "*".into(),
    };
    let any = condition.any_of.is_empty().then(|| "*".to_owned());
    let none_of = condition.none_of.iter().map(|pattern| format!("!{}", word(pattern)));
    any.into_iter().chain(condition.any_of.iter().map(word)).chain(none_of).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use super::*;

    fn only(any_of: &[Pattern]) -> TextMatch {
        TextMatch { any_of: any_of.to_vec(), none_of: Vec::new() }
    }

    fn call(request: &str, by_istio: bool) -> ProxyRequest {
        ProxyRequest {
            http: Some(NormalizedRequest::from(&request.parse::<HttpRequest>().unwrap())),
            by_istio,
        }
    }

    #[test]
    fn path_templates_and_host_patterns_match() {
        let paths = |template: &str, path: &str| {
            let condition = RequestMatch {
                paths: only(&[Pattern::Template(template.into())]),
                ..RequestMatch::default()
            };
            matches_request(&condition, &call(&format!("GET {path}"), false), Action::Allow)
        };
        for (template, path, expected) in [
            ("/a/{*}", "/a/b", true),
            ("/a/{*}", "/a/b/c", false),
            ("/a/{*}", "/a/", false),
            ("/a/{*}/c/{**}", "/a/b/c/", true),
            ("/a/{*}/c/{**}", "/a/b/c/d/e", true),
            ("/a/{*}/c/{**}", "/a/b/c", false),
            ("/{**}/z", "/a/b/z", true),
            ("/{**}/z", "/a/b/y", false),
        ] {
            assert_eq!(paths(template, path), expected, "{template} {path}");
        }
        let hosts = only(&[Pattern::Ends(".example.com".into()), Pattern::Exact("example.com:8080".into())]);
        let condition = RequestMatch { hosts, ..RequestMatch::default() };
        let of_host =
            |host: &str| matches_request(&condition, &call(&format!("GET {host}/"), false), Action::Allow);
        let found = ["Shop.Example.com", "shop.example.com:80", "example.com:8080", "example.com", ""];
        assert_eq!(found.map(of_host), [true, true, true, false, false]);
    }

    #[test]
    fn unknown_values_match_only_deny_rules() {
        let both = |condition: &RequestMatch, call: &ProxyRequest| {
            [Action::Allow, Action::Deny].map(|action| matches_request(condition, call, action))
        };
        let paths = only(&[Pattern::Prefix("/api".into())]);
        let condition = RequestMatch { paths, ..RequestMatch::default() };
        assert_eq!(both(&condition, &call("GET /api/x", false)), [true; 2]);
        assert_eq!(both(&condition, &call("GET /x", false)), [false; 2]);
        assert_eq!(both(&condition, &call("GET /api%2", false)), [false, true]);
        assert_eq!(both(&condition, &ProxyRequest { http: None, by_istio: false }), [false, true]);
        let get = RequestMatch { methods: only(&[Pattern::Exact("GET".into())]), ..RequestMatch::default() };
        assert_eq!(both(&get, &call("GET /api%2", false)), [true; 2], "the rule has no path condition");
        let admin = vec![Pattern::Exact("admin.example.com".into())];
        let others = TextMatch { any_of: Vec::new(), none_of: admin.clone() };
        for hosts in [only(&admin), others] {
            let condition = RequestMatch { hosts, ..RequestMatch::default() };
            for host in ["admin.example.com.", "Admin.example.com.:8080"] {
                let found = both(&condition, &call(&format!("GET {host}/"), false));
                assert_eq!(found, [false, true], "{host} {condition:?}");
            }
        }
        let more = RequestMatch { is_left_to_istio: true, ..get };
        assert_eq!(both(&more, &call("GET /", true)), [true, false]);
        assert_eq!(both(&more, &call("GET /", false)), [false, true]);
        assert_eq!(both(&more, &call("POST /", false)), [false; 2]);
    }

    /// Asserts for each request whether it matches `[an allow rule, a deny rule]` with this condition.
    fn assert_matches(condition: &RequestMatch, requests: &[(&str, [bool; 2])]) {
        for (request, expected) in requests {
            let call = call(request, false);
            let found = [Action::Allow, Action::Deny].map(|action| matches_request(condition, &call, action));
            assert_eq!(found, *expected, "{request} {condition:?}");
        }
    }

    #[test]
    fn host_pattern_may_have_a_trailing_dot() {
        for pattern in [Pattern::Exact("web.example.".into()), Pattern::Ends(".example.".into())] {
            let condition = RequestMatch { hosts: only(&[pattern]), ..RequestMatch::default() };
            assert_matches(
                &condition,
                &[("GET web.example./", [true; 2]), ("GET web.example.:80/", [true; 2])],
            );
            assert_matches(
                &condition,
                &[("GET web.example/", [false, true]), ("GET web.other./", [false; 2])],
            );
        }
        let any_port = RequestMatch {
            hosts: only(&[Pattern::Begins("web.example.:".into())]),
            ..RequestMatch::default()
        };
        assert_matches(
            &any_port,
            &[("GET web.example.:80/", [true; 2]), ("GET web.example:80/", [false, true])],
        );
    }

    #[test]
    fn method_case_cannot_bypass_a_rule() {
        let delete = vec![Pattern::Exact("DELETE".into())];
        let of = |methods: TextMatch| RequestMatch { methods, ..RequestMatch::default() };
        assert_matches(&of(only(&delete)), &[("DELETE /", [true; 2]), ("delete /", [false, true])]);
        let others = of(TextMatch { any_of: Vec::new(), none_of: delete });
        assert_matches(
            &others,
            &[("DELETE /", [false; 2]), ("delete /", [false, true]), ("get /", [true; 2])],
        );
        let purge = of(only(&[Pattern::Exact("Purge".into())]));
        assert_matches(&purge, &[("Purge /", [true; 2]), ("PURGE /", [false, true])]);
    }

    #[test]
    fn encoded_slash_is_read_as_separator_and_as_data() {
        let of = |pattern: Pattern| {
            decode_path_patterns(RequestMatch { paths: only(&[pattern]), ..RequestMatch::default() })
        };
        let one_segment = of(Pattern::Template("/users/{*}".into()));
        let unclear = [false, true];
        assert_matches(&one_segment, &[("GET /users/a%2fb", unclear), ("GET /users/a%5Cb", unclear)]);
        assert_matches(&one_segment, &[("GET /users/a/b", [false; 2]), ("GET /users/a%20b", [true; 2])]);
        let below = of(Pattern::Prefix("/users".into()));
        assert_matches(&below, &[("GET /users/a%2Fb", [true; 2]), ("GET /users%2fa", unclear)]);
        let written_so = of(Pattern::Exact("/users/a%2Fb".into()));
        assert_matches(&written_so, &[("GET /users/a%2fb", [true; 2]), ("GET /users/a/b", [true; 2])]);
    }

    #[test]
    fn conditions_are_formatted_for_display() {
        let word = |text: &str| Pattern::Exact(text.into());
        let mut condition = RequestMatch {
            methods: only(&[word("GET"), word("HEAD")]),
            paths: only(&[Pattern::Prefix("/api/".into()), Pattern::Begins("/v".into())]),
            ..RequestMatch::default()
        };
        assert_eq!(describe_condition(&condition), "GET,HEAD /api/**,/v*");
        condition.methods = TextMatch { any_of: Vec::new(), none_of: vec![word("DELETE")] };
        condition.hosts = only(&[Pattern::Any]);
        assert_eq!(describe_condition(&condition), "*,!DELETE /api/**,/v* at *");
    }
}
