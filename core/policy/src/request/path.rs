//! Normalizes HTTP request paths. Servers decode and resolve paths in different ways, so this module lists the possible
//! interpretations. Otherwise a client could bypass a rule with a path that the server reads differently.

/// Escapes that would change the path's structure if a server decoded it a second time: `.`, `/`, `\` and `%`.
const STILL_ENCODED: [&str; 4] = ["%2e", "%2f", "%5c", "%25"];

/// Percent-encoded forms of `/` and `\`.
const SLASHES: [&str; 4] = ["%2f", "%2F", "%5c", "%5C"];

/// Returns the ways in which servers may interpret a path: percent-decoded, and without the query, `;` parameters, and
/// empty or `.` segments. Some servers treat an encoded slash as a separator, others as part of the segment.
///
/// Returns `None` if the path is malformed, could have further meanings (double encoding, a NUL byte), or uses `..` to
/// return to the root.
pub(super) fn interpretations(path: &str) -> Option<Vec<String>> {
    let path = path.split(['?', '#']).next().filter(|path| path.starts_with('/'))?;
    let fully_decoded = decoded(path)?;
    let in_lower_case = fully_decoded.to_ascii_lowercase();
    if fully_decoded.contains('\0') || STILL_ENCODED.iter().any(|escape| in_lower_case.contains(escape)) {
        return None;
    }
    let mut interpretations = Vec::from(resolutions(&fully_decoded)?);
    interpretations.extend(resolutions(&decoded_in_segments(path)?)?);
    interpretations.dedup();
    Some(interpretations)
}

/// Returns two forms of a decoded path: with `..` resolved (RFC 3986, section 5.2.4), and with `..` kept, for servers
/// that route by the path's prefix.
fn resolutions(path: &str) -> Option<[String; 2]> {
    let (mut resolved, mut written) = (Vec::new(), Vec::new());
    let mut end = "";
    for segment in path.split(['/', '\\']) {
        // Java servers treat the text after `;` as parameters (RFC 3986, section 3.3), so they read `..;` as `..`.
        let segment = segment.split(';').next().unwrap_or_default();
        end = if ["", ".", ".."].contains(&segment) { "/" } else { "" };
        match segment {
            "" | "." => continue,
            ".." => {
                resolved.pop();
                // Reject a path that climbs back to the root: the only purpose of that is to hide the real target.
                resolved.last()?;
            }
            name => resolved.push(name),
        }
        written.push(segment);
    }
    let whole = |segments: &[&str]| match segments {
        [] => "/".to_owned(),
        _ => format!("/{}{end}", segments.join("/")),
    };
    Some([whole(&resolved), whole(&written)])
}

/// Percent-decodes once, but keeps encoded slashes and backslashes as `%2f`.
pub(super) fn decoded_in_segments(text: &str) -> Option<String> {
    decoded(&SLASHES.into_iter().fold(text.to_owned(), |text, slash| text.replace(slash, "%252f")))
}

/// Percent-decodes once. Returns `None` if an escape is malformed or the result is not UTF-8.
pub(super) fn decoded(text: &str) -> Option<String> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let mut decoded = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        decoded.push(match byte {
            b'%' => digit(bytes.next()?)? * 16 + digit(bytes.next()?)?,
            _ => byte,
        });
    }
    String::from_utf8(decoded).ok()
}
