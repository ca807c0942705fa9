//! Blanks out the comments and literals in Rust source, so that lints match only words in code.

/// Returns the text with comments, strings and character literals replaced by spaces. Line breaks are preserved.
pub(crate) fn code_only(text: &str) -> String {
    let mut code = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let skipped = comment_or_literal_length(rest);
        let (taken, after) = rest.split_at(skipped.unwrap_or(first.len_utf8()));
        match skipped {
            Some(_) => code.extend(taken.chars().map(|c| if c == '\n' { '\n' } else { ' ' })),
            None => code.push_str(taken),
        }
        rest = after;
    }
    code
}

/// Returns [`code_only`] of the text if the text contains any of `words`, and an empty string otherwise. This saves time,
/// because most files contain none of the words and the search is much faster than the blanking.
pub(crate) fn code_with(words: &[&str], text: &str) -> String {
    if words.iter().any(|word| text.contains(word)) { code_only(text) } else { String::new() }
}

/// Returns the byte offsets at which `word` occurs in `text` as a whole word, not as part of a longer name.
pub(crate) fn words<'a>(text: &'a str, word: &'a str) -> impl Iterator<Item = usize> + 'a {
    text.match_indices(word).map(|(place, _)| place).filter(move |&place| {
        let (before, from) = text.split_at(place);
        let after = from.strip_prefix(word).unwrap_or(from);
        !before.ends_with(is_name) && !after.starts_with(is_name)
    })
}

/// Returns the line number of a byte offset, starting at 1.
pub(crate) fn line_of(text: &str, place: usize) -> usize {
    text.bytes().take(place).filter(|&byte| byte == b'\n').count() + 1
}

fn is_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the length of the comment or literal at the start of `rest`, if there is one.
fn comment_or_literal_length(rest: &str) -> Option<usize> {
    line_comment(rest)
        .or_else(|| block_comment(rest))
        .or_else(|| raw_string(rest))
        .or_else(|| string(rest))
        .or_else(|| character(rest))
}

fn line_comment(rest: &str) -> Option<usize> {
    rest.starts_with("//").then(|| rest.find('\n').unwrap_or(rest.len()))
}

/// Returns the length of the block comment at the start of `rest`. Block comments nest, and an unclosed one extends to the end
/// of the text.
fn block_comment(rest: &str) -> Option<usize> {
    let inner = rest.strip_prefix("/*")?;
    let mut depth = 1_u32;
    let mut bytes = inner.bytes().enumerate().peekable();
    while let Some((place, byte)) = bytes.next() {
        match (byte, bytes.peek().map(|&(_, next)| next)) {
            (b'/', Some(b'*')) => depth += 1,
            (b'*', Some(b'/')) => depth -= 1,
            _ => continue,
        }
        bytes.next();
        if depth == 0 {
            return Some(2 + place + 2);
        }
    }
    Some(rest.len())
}

/// Returns the length of the raw string, `r"…"` or `r#"…"#`, at the start of `rest`. A `b` or `c` prefix is treated as code.
fn raw_string(rest: &str) -> Option<usize> {
    let after_r = rest.strip_prefix('r')?;
    let body = after_r.trim_start_matches('#');
    let hashes = after_r.len() - body.len();
    let inner = body.strip_prefix('"')?;
    let end = format!("\"{}", "#".repeat(hashes));
    let opened = 1 + hashes + 1;
    Some(inner.find(&end).map_or(rest.len(), |place| opened + place + end.len()))
}

fn string(rest: &str) -> Option<usize> {
    let inner = rest.strip_prefix('"')?;
    let mut bytes = inner.bytes().enumerate();
    while let Some((place, byte)) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => return Some(place + 2),
            _ => {}
        }
    }
    Some(rest.len())
}

/// Returns the length of the character literal, such as `'x'` or `'\n'`, at the start of `rest`. Returns `None` for a lifetime.
fn character(rest: &str) -> Option<usize> {
    let mut inner = rest.strip_prefix('\'')?.chars();
    let first = inner.next()?;
    if first != '\\' {
        return inner.as_str().starts_with('\'').then_some(1 + first.len_utf8() + 1);
    }
    let escaped = inner.next()?;
    let end = inner.as_str().find('\'')?;
    Some(2 + escaped.len_utf8() + end + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_literals_are_blank() {
        for (text, code) in [
            ("a // b\nc", "a     \nc"),
            ("a /* b /* c */ d */ e", "a                   e"),
            ("x(\"\\\"b\") y", "x(     ) y"),
            ("x(r#\"b\"c\"#) y", "x(        ) y"),
            ("r#fn 'a: '\\'' '\"' b", "r#fn 'a:          b"),
            ("'\\u{7f}' b", "         b"),
            ("\"open", "     "),
            ("/* open", "       "),
        ] {
            assert_eq!(code_only(text), code, "{text}");
        }
    }

    #[test]
    fn code_is_empty_unless_the_text_contains_a_word() {
        assert_eq!(code_with(&["a", "b"], "b // a"), "b     ");
        assert_eq!(code_with(&["a", "b"], "c // d"), "");
    }

    #[test]
    fn line_numbers_are_preserved() {
        let text = "a\n/* b\n*/ c\n\"d\ne\" f";
        let code = code_only(text);
        assert_eq!(code.lines().count(), text.lines().count());
        assert_eq!(line_of(&code, code.find('f').unwrap()), 5);
    }

    #[test]
    fn only_whole_words_match() {
        assert_eq!(words("let letter = let_; let", "let").collect::<Vec<_>>(), [0, 19]);
    }
}
