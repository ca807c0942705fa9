//! Parses the `x-forwarded-client-cert` header (Envoy, "HTTP header manipulation"). It has one element of key-value pairs for
//! each proxy that the request passed.

/// Returns the client's URI from the last element, which the calling proxy wrote itself. Returns an empty string if that
/// element has no URI.
pub(crate) fn last_uri(header: &str) -> &str {
    let last = parts(header, ',').last().unwrap_or_default();
    let mut pairs = parts(last, ';').filter_map(|pair| pair.split_once('='));
    let uri = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case("URI"));
    uri.map_or("", |(_, value)| value.trim().trim_matches('"'))
}

/// Splits the text at `separator`, ignoring separators inside quotes.
fn parts(text: &str, separator: char) -> impl Iterator<Item = &str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    text.split(move |letter: char| {
        let was_escaped = std::mem::take(&mut is_escaped);
        match letter {
            '\\' => is_escaped = is_quoted && !was_escaped,
            '"' if !was_escaped => is_quoted = !is_quoted,
            _ => {}
        }
        letter == separator && !is_quoted
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_uri_comes_from_the_last_element() {
        let frontend = "spiffe://cluster.local/ns/shop/sa/frontend";
        for header in [
            format!("URI={frontend}"),
            format!("By=spiffe://cluster.local;Hash=0a1b;Subject=\"O=a,CN=b;c\";URI={frontend}"),
            format!("URI=spiffe://cluster.local/ns/shop/sa/admin,By=x;URI={frontend}"),
            format!("By=x;uri={frontend};URI=spiffe://cluster.local/ns/shop/sa/admin"),
            format!("Subject=\"\\\",URI=spiffe://cluster.local/ns/shop/sa/admin\";URI={frontend}"),
        ] {
            assert_eq!(last_uri(&header), frontend, "{header}");
        }
        for header in ["", "By=x;Hash=0a1b", "URI=", "URI=forged,By=x", "URI"] {
            assert_eq!(last_uri(header), "", "{header}");
        }
    }
}
