//! Reads collected flow records one line at a time, because the files can be much larger than the available memory.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use tartan_flows::Collected;
use tartan_flows::rows::FlowRow;

use super::files::BadInput;
use crate::output::say;

const MAX_LINE: u64 = 1 << 20;

/// Adds the flow records in a file to `collected`. A truncated line, for example from a full disk, is skipped with a warning.
///
/// # Errors
/// Fails if the file cannot be read, or has any other line that is not a record.
pub(crate) fn read(path: &Path, collected: &mut Collected) -> Result<(), BadInput> {
    let name = if path == Path::new("-") { "standard input".into() } else { path.display().to_string() };
    let unreadable = |error: io::Error| BadInput::File(format!("{name}: cannot be read: {error}"));
    let mut reader: Box<dyn BufRead> = match path == Path::new("-") {
        true => Box::new(io::stdin().lock()),
        false => Box::new(BufReader::new(File::open(path).map_err(unreadable)?)),
    };
    let wrong_form = match reader.fill_buf().map_err(unreadable)? {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Some("it is in UTF-16; convert it to UTF-8"),
        [0x1f, 0x8b, ..] => Some("it is compressed; pipe it from zcat to --flows -"),
        _ => None,
    };
    if let Some(reason) = wrong_form {
        return Err(BadInput::File(format!("{name}: {reason}")));
    }
    let (mut line, mut records, mut cut) = (Vec::new(), 0_u64, Vec::new());
    for number in 1_u64.. {
        line.clear();
        if reader.by_ref().take(MAX_LINE).read_until(b'\n', &mut line).map_err(unreadable)? == 0 {
            break;
        }
        let text = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&line).trim_ascii();
        let invalid = |reason: String| {
            BadInput::File(format!(
                "{name}:{number}: {reason}; expected one record a line, as `tartan flows -o json` prints"
            ))
        };
        match serde_json::from_slice::<FlowRow>(text) {
            _ if text.is_empty() => {}
            Ok(row) => {
                collected.add(&row).map_err(|field| invalid(format!("`{field}` is not valid")))?;
                records += 1;
            }
            Err(error) if error.is_eof() && text.starts_with(b"{\"") => cut.push(number),
            Err(error) => {
                return Err(invalid(error.to_string().split(" at line").next().unwrap_or_default().into()));
            }
        }
    }
    if let Some(first) = cut.first() {
        say(format_args!("warning: {name}:{first}: {} incomplete lines were skipped", cut.len()));
    }
    say(format_args!("note: read {records} records from {name}"));
    Ok(())
}
