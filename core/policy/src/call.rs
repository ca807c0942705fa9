//! Calls within connections, as proxies see them, and whether they are what a rule asks for.

mod path;

use tartan_model::ObjectName;
use tartan_objects::call::{CallMatch, HttpRequest, Pattern, TextMatch};

use crate::form::Action;

/// A call that a proxy asks about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The request; None of a TCP connection that is none of HTTP.
    pub http: Option<HttpCall>,
    /// Whether the proxy is one of Istio's, which judges Istio's own policies as well.
    pub by_istio: bool,
}

/// A request of HTTP in the form that rules are compared with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpCall {
    method: String,
    /// What servers may make of the path; None if that is not certain.
    paths: Option<Vec<String>>,
    /// In lower case; empty if it is not known.
    host: String,
}

/// What a client's certificate says of its service account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Certificate {
    /// It is not known, and any may come.
    Unknown,
    /// There is none, or it names no account.
    None,
    /// It names this one.
    Of(ObjectName),
}

impl From<&HttpRequest> for HttpCall {
    fn from(request: &HttpRequest) -> HttpCall {
        HttpCall {
            method: request.method.clone(),
            paths: path::readings(&request.path),
            host: request.host.to_ascii_lowercase(),
        }
    }
}

/// Whether a call is what a rule with this action asks for. What cannot be known fits rules that deny, and no others. Likewise a
/// method, path or host that servers may read in several ways fits a rule that denies if one of them does, and others if all do.
pub fn fits(asked: &CallMatch, call: &Call, action: Action) -> bool {
    let denies = action == Action::Deny;
    let CallMatch { methods, paths, hosts, is_left_to_istio } = asked;
    // Istio's proxy judges the same object by all that it says, so that it is enough not to stand in its way.
    if *is_left_to_istio && call.by_istio == denies {
        return false;
    }
    let Some(HttpCall { method, paths: readings, host }) = &call.http else {
        let asks_request = !(methods.is_any() && paths.is_any() && hosts.is_any());
        return denies || (*is_left_to_istio && !asks_request);
    };
    let is_path = match readings {
        _ if paths.is_any() => true,
        Some(readings) => fits_readings(denies, readings.iter().map(|path| is_one(paths, path, is_path))),
        None => denies,
    };
    let is_host = match host.as_str() {
        _ if hosts.is_any() => true,
        "" => denies,
        host => {
            let ways: [fn(&Pattern, &str) -> bool; 2] = [is_host, is_host_without_dot];
            fits_readings(denies, ways.into_iter().map(|fits| is_one(hosts, host, fits)))
        }
    };
    let ways: [fn(&Pattern, &str) -> bool; 2] = [is_text, is_method];
    let is_method = fits_readings(denies, ways.into_iter().map(|fits| is_one(methods, method, fits)));
    is_path && is_host && is_method
}

/// Joins what a rule says of each reading: one is enough for a rule that denies, and others have to fit them all.
fn fits_readings(denies: bool, mut readings: impl Iterator<Item = bool>) -> bool {
    if denies { readings.any(|fits| fits) } else { readings.all(|fits| fits) }
}

fn is_one(asked: &TextMatch, text: &str, fits: fn(&Pattern, &str) -> bool) -> bool {
    let fits = |pattern: &Pattern| fits(pattern, text);
    (asked.any_of.is_empty() || asked.any_of.iter().any(fits)) && !asked.none_of.iter().any(fits)
}

fn is_text(pattern: &Pattern, text: &str) -> bool {
    match pattern {
        Pattern::Exact(asked) | Pattern::Template(asked) => text == asked,
        Pattern::Prefix(asked) | Pattern::Begins(asked) => text.starts_with(asked),
        Pattern::Ends(asked) => text.ends_with(asked),
        Pattern::Any => !text.is_empty(),
    }
}

/// Some servers take `delete` for `DELETE`, although methods are case-sensitive (RFC 9110, section 9.1).
fn is_method(pattern: &Pattern, method: &str) -> bool {
    is_text(&with_text(pattern, str::to_ascii_uppercase), &method.to_ascii_uppercase())
}

/// A host is meant with its port and without.
fn is_host(pattern: &Pattern, host: &str) -> bool {
    let is_port = |port: &str| port.bytes().all(|digit| digit.is_ascii_digit());
    let alone = host.rsplit_once(':').filter(|(_, port)| is_port(port)).map(|(name, _)| name);
    is_text(pattern, host) || alone.is_some_and(|name| is_text(pattern, name))
}

/// Some servers ignore the dot at the end of a name (RFC 3986, section 3.2.2). That of `admin.*` is not at the end.
fn is_host_without_dot(pattern: &Pattern, host: &str) -> bool {
    match pattern {
        Pattern::Begins(begin) if !begin.contains(':') => is_host(pattern, &without_dot(host)),
        _ => is_host(&with_text(pattern, without_dot), &without_dot(host)),
    }
}

fn without_dot(host: &str) -> String {
    let (name, port) = host.split_at(host.rfind(':').unwrap_or(host.len()));
    format!("{}{port}", name.strip_suffix('.').unwrap_or(name))
}

fn is_path(pattern: &Pattern, path: &str) -> bool {
    match pattern {
        Pattern::Exact(asked) => without_slash(path) == without_slash(asked),
        Pattern::Prefix(asked) => {
            let below = without_slash(path).strip_prefix(without_slash(asked));
            below.is_some_and(|below| below.is_empty() || below.starts_with('/'))
        }
        Pattern::Template(template) => is_like(template, path),
        other => is_text(other, path),
    }
}

fn without_slash(path: &str) -> &str {
    path.strip_suffix('/').unwrap_or(path)
}

/// Whether a path has the segments of a template. `{*}` stands for one that is not empty, `{**}` for one or more.
fn is_like(template: &str, path: &str) -> bool {
    let [template, path]: [Vec<&str>; 2] = [template, path].map(|text| text.split('/').collect());
    let fits = |(asked, found): (&&str, &&str)| asked == found || (*asked == "{*}" && !found.is_empty());
    let Some(before) = template.iter().position(|asked| *asked == "{**}") else {
        return template.len() == path.len() && template.iter().zip(&path).all(fits);
    };
    let behind = template.len() - before - 1;
    path.len() >= template.len()
        && template.iter().zip(&path).take(before).all(fits)
        && template.iter().rev().zip(path.iter().rev()).take(behind).all(fits)
}

/// Returns the same with the escapes of its paths resolved, as requests have them. A path with an encoded slash becomes two, since
/// such a request has two readings.
pub(crate) fn without_escapes(mut asked: CallMatch) -> CallMatch {
    let decoders: [fn(&str) -> Option<String>; 2] = [path::decoded, path::decoded_in_segments];
    let readings = |pattern: &Pattern| {
        let read = |decoded: fn(&str) -> Option<String>| {
            with_text(pattern, |path| decoded(path).unwrap_or_else(|| path.to_owned()))
        };
        let mut readings = Vec::from(decoders.map(read));
        readings.dedup();
        readings
    };
    let TextMatch { any_of, none_of } = &mut asked.paths;
    for patterns in [any_of, none_of] {
        *patterns = patterns.iter().flat_map(readings).collect();
    }
    asked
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

/// Returns what is asked in words: `GET,HEAD /api/**`. A `!` stands before what a call must not be.
pub(crate) fn in_words(asked: &CallMatch) -> String {
    let CallMatch { methods, paths, hosts, is_left_to_istio } = asked;
    let mut words = format!("{} {}", listed(methods), listed(paths));
    if !hosts.is_any() {
        words += &format!(" at {}", listed(hosts));
    }
    if *is_left_to_istio {
        words += " with what only Istio sees";
    }
    words
}

fn listed(asked: &TextMatch) -> String {
    let word = |pattern: &Pattern| match pattern {
        Pattern::Exact(text) | Pattern::Template(text) => text.clone(),
        Pattern::Prefix(path) => format!("{}/**", without_slash(path)),
        Pattern::Begins(text) => format!("{text}*"),
        Pattern::Ends(text) => format!("*{text}"),
        Pattern::Any => "*".into(),
    };
    let any = asked.any_of.is_empty().then(|| "*".to_owned());
    let none_of = asked.none_of.iter().map(|pattern| format!("!{}", word(pattern)));
    any.into_iter().chain(asked.any_of.iter().map(word)).chain(none_of).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use super::*;

    fn only(any_of: &[Pattern]) -> TextMatch {
        TextMatch { any_of: any_of.to_vec(), none_of: Vec::new() }
    }

    fn call(request: &str, by_istio: bool) -> Call {
        Call { http: Some(HttpCall::from(&request.parse::<HttpRequest>().unwrap())), by_istio }
    }

    #[test]
    fn texts_are_compared_as_patterns_say() {
        let paths = |template: &str, path: &str| {
            let asked =
                CallMatch { paths: only(&[Pattern::Template(template.into())]), ..CallMatch::default() };
            fits(&asked, &call(&format!("GET {path}"), false), Action::Allow)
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
        let asked = CallMatch { hosts, ..CallMatch::default() };
        let of_host = |host: &str| fits(&asked, &call(&format!("GET {host}/"), false), Action::Allow);
        let found = ["Shop.Example.com", "shop.example.com:80", "example.com:8080", "example.com", ""];
        assert_eq!(found.map(of_host), [true, true, true, false, false]);
    }

    #[test]
    fn what_cannot_be_known_fits_what_denies() {
        let both = |asked: &CallMatch, call: &Call| {
            [Action::Allow, Action::Deny].map(|action| fits(asked, call, action))
        };
        let paths = only(&[Pattern::Prefix("/api".into())]);
        let asked = CallMatch { paths, ..CallMatch::default() };
        assert_eq!(both(&asked, &call("GET /api/x", false)), [true; 2]);
        assert_eq!(both(&asked, &call("GET /x", false)), [false; 2]);
        assert_eq!(both(&asked, &call("GET /api%2", false)), [false, true]);
        assert_eq!(both(&asked, &Call { http: None, by_istio: false }), [false, true]);
        let get = CallMatch { methods: only(&[Pattern::Exact("GET".into())]), ..CallMatch::default() };
        assert_eq!(both(&get, &call("GET /api%2", false)), [true; 2], "it does not ask for the path");
        let admin = vec![Pattern::Exact("admin.example.com".into())];
        let others = TextMatch { any_of: Vec::new(), none_of: admin.clone() };
        for hosts in [only(&admin), others] {
            let asked = CallMatch { hosts, ..CallMatch::default() };
            for host in ["admin.example.com.", "Admin.example.com.:8080"] {
                let found = both(&asked, &call(&format!("GET {host}/"), false));
                assert_eq!(found, [false, true], "{host} {asked:?}");
            }
        }
        let more = CallMatch { is_left_to_istio: true, ..get };
        assert_eq!(both(&more, &call("GET /", true)), [true, false]);
        assert_eq!(both(&more, &call("GET /", false)), [false, true]);
        assert_eq!(both(&more, &call("POST /", false)), [false; 2]);
    }

    /// Each request with whether a rule fits that allows, and one that denies.
    fn assert_fits(asked: &CallMatch, requests: &[(&str, [bool; 2])]) {
        for (request, expected) in requests {
            let call = call(request, false);
            let found = [Action::Allow, Action::Deny].map(|action| fits(asked, &call, action));
            assert_eq!(found, *expected, "{request} {asked:?}");
        }
    }

    #[test]
    fn a_rule_may_name_a_host_with_its_final_dot() {
        for pattern in [Pattern::Exact("web.example.".into()), Pattern::Ends(".example.".into())] {
            let asked = CallMatch { hosts: only(&[pattern]), ..CallMatch::default() };
            assert_fits(&asked, &[("GET web.example./", [true; 2]), ("GET web.example.:80/", [true; 2])]);
            assert_fits(&asked, &[("GET web.example/", [false, true]), ("GET web.other./", [false; 2])]);
        }
        let any_port =
            CallMatch { hosts: only(&[Pattern::Begins("web.example.:".into())]), ..CallMatch::default() };
        assert_fits(
            &any_port,
            &[("GET web.example.:80/", [true; 2]), ("GET web.example:80/", [false, true])],
        );
    }

    #[test]
    fn the_case_of_a_method_opens_nothing() {
        let delete = vec![Pattern::Exact("DELETE".into())];
        let of = |methods: TextMatch| CallMatch { methods, ..CallMatch::default() };
        assert_fits(&of(only(&delete)), &[("DELETE /", [true; 2]), ("delete /", [false, true])]);
        let others = of(TextMatch { any_of: Vec::new(), none_of: delete });
        assert_fits(&others, &[("DELETE /", [false; 2]), ("delete /", [false, true]), ("get /", [true; 2])]);
        let purge = of(only(&[Pattern::Exact("Purge".into())]));
        assert_fits(&purge, &[("Purge /", [true; 2]), ("PURGE /", [false, true])]);
    }

    #[test]
    fn an_encoded_slash_may_be_one_or_a_part_of_its_segment() {
        let of =
            |pattern: Pattern| without_escapes(CallMatch { paths: only(&[pattern]), ..CallMatch::default() });
        let one_segment = of(Pattern::Template("/users/{*}".into()));
        let unclear = [false, true];
        assert_fits(&one_segment, &[("GET /users/a%2fb", unclear), ("GET /users/a%5Cb", unclear)]);
        assert_fits(&one_segment, &[("GET /users/a/b", [false; 2]), ("GET /users/a%20b", [true; 2])]);
        let below = of(Pattern::Prefix("/users".into()));
        assert_fits(&below, &[("GET /users/a%2Fb", [true; 2]), ("GET /users%2fa", unclear)]);
        let written_so = of(Pattern::Exact("/users/a%2Fb".into()));
        assert_fits(&written_so, &[("GET /users/a%2fb", [true; 2]), ("GET /users/a/b", [true; 2])]);
    }

    #[test]
    fn what_is_asked_has_words() {
        let word = |text: &str| Pattern::Exact(text.into());
        let mut asked = CallMatch {
            methods: only(&[word("GET"), word("HEAD")]),
            paths: only(&[Pattern::Prefix("/api/".into()), Pattern::Begins("/v".into())]),
            ..CallMatch::default()
        };
        assert_eq!(in_words(&asked), "GET,HEAD /api/**,/v*");
        asked.methods = TextMatch { any_of: Vec::new(), none_of: vec![word("DELETE")] };
        asked.hosts = only(&[Pattern::Any]);
        assert_eq!(in_words(&asked), "*,!DELETE /api/**,/v* at *");
    }
}
