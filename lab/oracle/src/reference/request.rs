//! Matches HTTP requests against the method, path and host patterns in rules.

use tartan_objects::calico::{HttpMatch, HttpPath};
use tartan_objects::http::HttpRequest;
use tartan_objects::istio::Operation;

/// Escapes that remain after decoding a path that was percent-encoded twice.
const DOUBLE_ENCODED: [&str; 4] = ["%25", "%2e", "%2f", "%5c"];

/// Returns true if the request matches a Calico rule's `http` condition. A connection without an HTTP request never
/// matches.
pub(super) fn matches_http(pattern: &HttpMatch, request: Option<&HttpRequest>) -> bool {
    let Some(request) = request else { return false };
    let is_method = |method: &String| method == "*" || *method == request.method;
    let matches_candidate = |candidate: &String| {
        pattern.paths.iter().any(|path| match path {
            HttpPath::Exact(exact) => {
                unescaped(exact).iter().any(|exact| without_slash(exact) == without_slash(candidate))
            }
            // A prefix must end at a segment boundary.
            HttpPath::Prefix(prefix) => unescaped(prefix).iter().any(|prefix| {
                let below = candidate.strip_prefix(without_slash(prefix));
                below.is_some_and(|below| below.is_empty() || below.starts_with('/'))
            }),
        })
    };
    let is_path = || {
        interpretations(&request.path)
            .is_some_and(|interpretations| interpretations.iter().all(matches_candidate))
    };
    (pattern.methods.is_empty() || pattern.methods.iter().any(is_method))
        && (pattern.paths.is_empty() || is_path())
}

/// Returns true if the request matches an Istio operation. `unknown_matches` is set for DENY rules: an ambiguous or
/// missing value then counts as a match.
pub(super) fn matches_http_operation(
    operation: &Operation,
    request: &HttpRequest,
    unknown_matches: bool,
) -> bool {
    let Operation { hosts, not_hosts, methods, not_methods, paths, not_paths, .. } = operation;
    let host = request.host.to_lowercase();
    let (name, port) = host.split_at(host.rfind(':').unwrap_or(host.len()));
    // Some servers ignore a trailing dot in the host name.
    let is_host = |ignores_dot: bool| {
        let name = name.strip_suffix('.').filter(|_| ignores_dot).unwrap_or(name);
        is_one_of(hosts, not_hosts, |pattern| {
            let mut pattern = pattern.to_lowercase();
            if ignores_dot {
                pattern = pattern.strip_suffix('.').unwrap_or(&pattern).replace(".:", ":");
            }
            matches_pattern(&pattern, &format!("{name}{port}")) || matches_pattern(&pattern, name)
        })
    };
    let matches_candidate = |candidate: &String| {
        is_one_of(paths, not_paths, |pattern| {
            unescaped(pattern).iter().any(|pattern| matches_path(pattern, candidate))
        })
    };
    let is_path = match interpretations(&request.path) {
        _ if paths.is_empty() && not_paths.is_empty() => true,
        Some(interpretations) if unknown_matches => interpretations.iter().any(matches_candidate),
        Some(interpretations) => interpretations.iter().all(matches_candidate),
        None => unknown_matches,
    };
    let is_for_host = match host.as_str() {
        _ if hosts.is_empty() && not_hosts.is_empty() => true,
        "" => unknown_matches,
        _ if unknown_matches => is_host(false) || is_host(true),
        _ => is_host(false) && is_host(true),
    };
    // HTTP methods are case-sensitive, but some servers ignore case.
    let as_written = is_one_of(methods, not_methods, |pattern| matches_pattern(pattern, &request.method));
    let method = request.method.to_uppercase();
    let ignoring_case =
        is_one_of(methods, not_methods, |pattern| matches_pattern(&pattern.to_uppercase(), &method));
    let is_method = if unknown_matches { as_written || ignoring_case } else { as_written && ignoring_case };
    is_path && is_for_host && is_method
}

/// Returns true if `any_of` is empty or has a matching pattern, and `none_of` has no matching pattern.
pub(super) fn is_one_of(
    any_of: &[String],
    none_of: &[String],
    matches_pattern: impl Fn(&str) -> bool,
) -> bool {
    let has = |texts: &[String]| texts.iter().any(|text| matches_pattern(text));
    (any_of.is_empty() || has(any_of)) && !has(none_of)
}

/// "Any string field in the rule supports Exact, Prefix, Suffix and Presence match."
pub(super) fn matches_pattern(pattern: &str, text: &str) -> bool {
    match (pattern.strip_suffix('*'), pattern.strip_prefix('*')) {
        (Some(""), _) => !text.is_empty(),
        (Some(start), _) => text.starts_with(start),
        (None, Some(end)) => text.ends_with(end),
        (None, None) => text == pattern,
    }
}

/// Matches a path against an Istio path pattern. `{*}` matches one segment, and `{**}` one or more. An exact pattern
/// ignores a trailing slash.
fn matches_path(pattern: &str, path: &str) -> bool {
    fn are_segments(pattern: &[&str], path: &[&str]) -> bool {
        match (pattern.split_first(), path.split_first()) {
            (None, rest) => rest.is_none(),
            (Some(_), None) => false,
            (Some((&"{**}", later)), Some((_, rest))) => {
                are_segments(later, rest) || are_segments(pattern, rest)
            }
            (Some((&pattern, later)), Some((segment, rest))) => {
                (pattern == "{*}" && !segment.is_empty() || pattern == *segment) && are_segments(later, rest)
            }
        }
    }
    if pattern.contains("{*}") || pattern.contains("{**}") {
        let [pattern, path] = [pattern, path].map(|text| text.split('/').collect::<Vec<_>>());
        are_segments(&pattern, &path)
    } else if pattern.starts_with('*') || pattern.ends_with('*') {
        matches_pattern(pattern, path)
    } else {
        without_slash(pattern) == without_slash(path)
    }
}

fn without_slash(path: &str) -> &str {
    path.strip_suffix('/').unwrap_or(path)
}

/// Returns both decodings of a path in a rule, or the path unchanged if it cannot be decoded.
fn unescaped(pattern: &str) -> [String; 2] {
    decodings(pattern).unwrap_or_else(|| [pattern.to_owned(), pattern.to_owned()])
}

/// Returns two percent-decodings of a text. Some servers treat an encoded slash as a separator (first result), and
/// others as part of a name (second result, where a control character takes its place).
fn decodings(text: &str) -> Option<[String; 2]> {
    let mut as_letters = text.to_owned();
    for slash in ["%2f", "%2F", "%5c", "%5C"] {
        as_letters = as_letters.replace(slash, "%01");
    }
    Some([decoded(text)?, decoded(&as_letters)?])
}

/// Returns every path that a server may resolve a request path to, after decoding it and removing the query,
/// parameters, and empty and `.` segments. Returns None if the path is too ambiguous, for example if `..` leads back to
/// the root.
fn interpretations(path: &str) -> Option<Vec<String>> {
    let path = path.split(['?', '#']).next().filter(|path| path.starts_with('/'))?;
    let [with_slashes, with_letters] = decodings(path)?;
    let lower = with_slashes.to_lowercase();
    if lower.contains('\0') || DOUBLE_ENCODED.iter().any(|escape| lower.contains(escape)) {
        return None;
    }
    Some([normalizations(&with_slashes)?, normalizations(&with_letters)?].concat())
}

/// Returns two normalizations of a path: for servers that resolve `..` (RFC 3986, section 5.2.4), and for servers that
/// route by the literal prefix.
fn normalizations(path: &str) -> Option<[String; 2]> {
    let names = path.split(['/', '\\']).map(|name| name.split(';').next().unwrap_or_default());
    let names: Vec<&str> = names.collect();
    let is_folder = names.last().is_some_and(|name| ["", ".", ".."].contains(name));
    let written: Vec<&str> = names.into_iter().filter(|name| !["", "."].contains(name)).collect();
    let mut resolved = Vec::new();
    for name in &written {
        if *name == ".." {
            resolved.pop();
            resolved.last()?;
        } else {
            resolved.push(*name);
        }
    }
    let end = if is_folder && !written.is_empty() { "/" } else { "" };
    Some([resolved, written].map(|names| format!("/{}{end}", names.join("/"))))
}

/// Decodes percent escapes (RFC 3986, section 2.1).
fn decoded(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        let is_number = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        bytes.push(u8::from_str_radix(digits, 16).ok().filter(|_| is_number)?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}
