//! Removes the differences between the listings of Debian 12's and Debian 13's `nft`.

/// If nft 1.0 does not know the type of a number, it prints the number in hexadecimal, followed by this suffix.
const NO_TYPE: &str = " [invalid type]";

/// Returns a listing as nft 1.1 prints it, but without the tables' flags, which also depend on the kernel.
pub(crate) fn canonical(listing: &str) -> String {
    let mut text = String::new();
    let mut lines = listing.lines().peekable();
    while let Some(line) = lines.next() {
        if line.starts_with("\tflags ") {
            // An empty line separates the flags from the table's content.
            lines.next_if_eq(&"");
            continue;
        }
        let mut rest = line;
        while let Some((before, after)) = rest.split_once(NO_TYPE) {
            let (start, digits) = before.rsplit_once("0x").unwrap();
            text += &format!("{start}{}", u64::from_str_radix(digits, 16).unwrap());
            rest = after;
        }
        text += rest;
        text.push('\n');
    }
    text.replace("hook input priority 110;", "hook input priority srcnat + 10;")
}
