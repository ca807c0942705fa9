//! Fuzz test for HTTP request paths that try to bypass a path prefix rule.

use tartan_objects::http::{HttpRequest, Pattern, RequestMatch, TextMatch};
use tartan_policy::form::Action;
use tartan_policy::request::{NormalizedRequest, ProxyRequest, matches_request};

const PREFIX: &str = "pub";

/// Returns true if an allow rule for the prefix `/pub` matches a request for `path`.
fn is_admitted(path: &str) -> bool {
    let prefix = Pattern::Prefix(format!("/{PREFIX}"));
    let paths = TextMatch { any_of: vec![prefix], none_of: Vec::new() };
    let request = HttpRequest { method: "GET".into(), path: path.into(), host: String::new() };
    let call = ProxyRequest { http: Some(NormalizedRequest::from(&request)), by_istio: false };
    matches_request(&RequestMatch { paths, ..RequestMatch::default() }, &call, Action::Allow)
}

/// Returns the path segments as seen by a server that percent-decodes the path once and does not resolve `..`.
fn names(path: &str) -> Vec<String> {
    let path = path.split(['?', '#']).next().unwrap();
    let mut parts = path.split('%');
    let mut decoded = parts.next().unwrap().as_bytes().to_vec();
    for escape in parts {
        decoded.push(u8::from_str_radix(&escape[..2], 16).unwrap());
        decoded.extend_from_slice(&escape.as_bytes()[2..]);
    }
    let decoded = String::from_utf8(decoded).unwrap();
    let names = decoded.split(['/', '\\']).map(|name| name.split(';').next().unwrap());
    names.filter(|name| !["", "."].contains(name)).map(str::to_owned).collect()
}

/// Checks that an admitted path is below the prefix for both kinds of server: one that resolves `..`, and one that only looks
/// at the start of the path. Each input line is one path.
#[test]
fn prefixes() {
    bolero::check!().for_each(|input: &[u8]| {
        let Ok(text) = std::str::from_utf8(input) else { return };
        for path in text.lines().filter(|path| is_admitted(path)) {
            let names = names(path);
            assert_eq!(names.first().map(String::as_str), Some(PREFIX), "{path:?}");
            let depths = names.iter().scan(0, |depth, name| {
                *depth += if name == ".." { -1 } else { 1 };
                Some(*depth)
            });
            assert!(depths.min() > Some(0), "{path:?}");
        }
    });
}
