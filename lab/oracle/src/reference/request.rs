//! Requests of HTTP, and the texts that rules compare with them.

use tartan_objects::calico::{HttpMatch, HttpPath};
use tartan_objects::call::HttpRequest;
use tartan_objects::istio::Operation;

/// What a path may still have when it was decoded, because it was encoded twice.
const ENCODED: [&str; 4] = ["%25", "%2e", "%2f", "%5c"];

/// Whether a rule of Calico asks for this request. A connection without one fits none.
pub(super) fn is_asked_for(asked: &HttpMatch, request: Option<&HttpRequest>) -> bool {
    let Some(request) = request else { return false };
    let is_method = |method: &String| method == "*" || *method == request.method;
    let is_place = |place: &String| {
        asked.paths.iter().any(|path| match path {
            HttpPath::Exact(exact) => {
                unescaped(exact).iter().any(|exact| without_slash(exact) == without_slash(place))
            }
            // A prefix ends where a segment does.
            HttpPath::Prefix(prefix) => unescaped(prefix).iter().any(|prefix| {
                let below = place.strip_prefix(without_slash(prefix));
                below.is_some_and(|below| below.is_empty() || below.starts_with('/'))
            }),
        })
    };
    let is_path = || places(&request.path).is_some_and(|places| places.iter().all(is_place));
    (asked.methods.is_empty() || asked.methods.iter().any(is_method)) && (asked.paths.is_empty() || is_path())
}

/// Whether an operation of Istio is this request. What cannot be told of the request fits if that is strict.
pub(super) fn is_operation(operation: &Operation, request: &HttpRequest, is_strict: bool) -> bool {
    let Operation { hosts, not_hosts, methods, not_methods, paths, not_paths, .. } = operation;
    let host = request.host.to_lowercase();
    let (name, port) = host.split_at(host.rfind(':').unwrap_or(host.len()));
    // Some servers ignore a dot at the end of the name.
    let is_host = |ignores_dot: bool| {
        let name = name.strip_suffix('.').filter(|_| ignores_dot).unwrap_or(name);
        is_one_of(hosts, not_hosts, |asked| {
            let mut asked = asked.to_lowercase();
            if ignores_dot {
                asked = asked.strip_suffix('.').unwrap_or(&asked).replace(".:", ":");
            }
            fits(&asked, &format!("{name}{port}")) || fits(&asked, name)
        })
    };
    let is_place = |place: &String| {
        is_one_of(paths, not_paths, |asked| unescaped(asked).iter().any(|asked| fits_path(asked, place)))
    };
    let is_path = match places(&request.path) {
        _ if paths.is_empty() && not_paths.is_empty() => true,
        Some(places) if is_strict => places.iter().any(is_place),
        Some(places) => places.iter().all(is_place),
        None => is_strict,
    };
    let is_for_host = match host.as_str() {
        _ if hosts.is_empty() && not_hosts.is_empty() => true,
        "" => is_strict,
        _ if is_strict => is_host(false) || is_host(true),
        _ => is_host(false) && is_host(true),
    };
    // Methods are case-sensitive, which some servers ignore.
    let as_written = is_one_of(methods, not_methods, |asked| fits(asked, &request.method));
    let method = request.method.to_uppercase();
    let in_capitals = is_one_of(methods, not_methods, |asked| fits(&asked.to_uppercase(), &method));
    let is_method = if is_strict { as_written || in_capitals } else { as_written && in_capitals };
    is_path && is_for_host && is_method
}

/// Whether one of the first texts fits, if there are any, and none of the others.
pub(super) fn is_one_of(any_of: &[String], none_of: &[String], fits: impl Fn(&str) -> bool) -> bool {
    let has = |texts: &[String]| texts.iter().any(|text| fits(text));
    (any_of.is_empty() || has(any_of)) && !has(none_of)
}

/// "Any string field in the rule supports Exact, Prefix, Suffix and Presence match."
pub(super) fn fits(asked: &str, text: &str) -> bool {
    match (asked.strip_suffix('*'), asked.strip_prefix('*')) {
        (Some(""), _) => !text.is_empty(),
        (Some(start), _) => text.starts_with(start),
        (None, Some(end)) => text.ends_with(end),
        (None, None) => text == asked,
    }
}

/// In paths `{*}` may stand for one segment, and `{**}` for one or more. A whole path is also one with a slash at its end.
fn fits_path(asked: &str, path: &str) -> bool {
    fn are_segments(asked: &[&str], path: &[&str]) -> bool {
        match (asked.split_first(), path.split_first()) {
            (None, rest) => rest.is_none(),
            (Some(_), None) => false,
            (Some((&"{**}", later)), Some((_, rest))) => {
                are_segments(later, rest) || are_segments(asked, rest)
            }
            (Some((&asked, later)), Some((segment, rest))) => {
                (asked == "{*}" && !segment.is_empty() || asked == *segment) && are_segments(later, rest)
            }
        }
    }
    if asked.contains("{*}") || asked.contains("{**}") {
        let [asked, path] = [asked, path].map(|text| text.split('/').collect::<Vec<_>>());
        are_segments(&asked, &path)
    } else if asked.starts_with('*') || asked.ends_with('*') {
        fits(asked, path)
    } else {
        without_slash(asked) == without_slash(path)
    }
}

fn without_slash(path: &str) -> &str {
    path.strip_suffix('/').unwrap_or(path)
}

/// A path as a rule names it, without the escapes that it may be written with.
fn unescaped(asked: &str) -> [String; 2] {
    spellings(asked).unwrap_or_else(|| [asked.to_owned(), asked.to_owned()])
}

/// A text without its escapes. Some servers take an encoded slash for one, and others for a letter of a name: that is a control
/// character here.
fn spellings(text: &str) -> Option<[String; 2]> {
    let mut as_letters = text.to_owned();
    for slash in ["%2f", "%2F", "%5c", "%5C"] {
        as_letters = as_letters.replace(slash, "%01");
    }
    Some([decoded(text)?, decoded(&as_letters)?])
}

/// The places that a path may mean: it is decoded, and without query, parameters and segments that say nothing. None if it may mean
/// still more, as one does that leads back to its root.
fn places(path: &str) -> Option<Vec<String>> {
    let path = path.split(['?', '#']).next().filter(|path| path.starts_with('/'))?;
    let [with_slashes, with_letters] = spellings(path)?;
    let lower = with_slashes.to_lowercase();
    if lower.contains('\0') || ENCODED.iter().any(|escape| lower.contains(escape)) {
        return None;
    }
    Some([ends(&with_slashes)?, ends(&with_letters)?].concat())
}

/// Where a path ends up in servers that resolve `..` (RFC 3986, section 5.2.4), and in those that go by how it begins.
fn ends(path: &str) -> Option<[String; 2]> {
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

/// A text without the escapes of RFC 3986, section 2.1.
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
