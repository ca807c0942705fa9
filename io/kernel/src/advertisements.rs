//! Keeps the host's interfaces listening to IPv6 router advertisements after Tartan has enabled forwarding.
//!
//! With forwarding, the kernel deletes the routes that it has learned on a link, and ignores further advertisements, unless the
//! link's `accept_ra` is 2 (ip-sysctl). The agent therefore raises 1 to 2. It leaves 0 alone, because that value means that the
//! link takes no advertisements, or that a network manager handles them.

use std::fs;
use std::io;

use tartan_dataplane::SysctlKey;
use tartan_model::{IfName, Interface};

use crate::host_network::is_guest_name;
use crate::marks::Marks;
use crate::sysctl::Settings;

const LINKS: &str = "net/ipv6/conf";
const REFUSED: &str = "0";
const UNLESS_FORWARDING: &str = "1";
pub(crate) const ALWAYS: &str = "2";

/// Corrects `accept_ra` on the host's links, in the calling thread's network namespace. Returns the sysctls to watch.
/// `own` has the links that count whatever their names. `will_forward` is true if the caller is about to enable forwarding.
pub(crate) fn keep(settings: &Settings, own: &[Interface], will_forward: bool) -> io::Result<Vec<SysctlKey>> {
    let read = |path: &str| Some(fs::read_to_string(settings.folder().join(path)).ok()?.trim().to_owned());
    let saved = settings.saved_values()?;
    let mut has_raised = false;
    for (path, old) in saved.iter().filter(|(path, _)| path.ends_with("/accept_ra")) {
        let now = read(path);
        has_raised |= now.as_deref() == Some(ALWAYS);
        if old == REFUSED && now.as_deref() == Some(ALWAYS) {
            // Release 0.4.0 overrode network managers.
            fs::write(settings.folder().join(path), REFUSED)?;
        }
        if old == REFUSED || now.is_none_or(|now| now == REFUSED) {
            settings.forget(path)?;
        }
    }
    let is_enabling = will_forward && read(&SysctlKey::Ipv6Forward.path()).as_deref() == Some("0");
    if is_enabling || has_raised && settings.before(&SysctlKey::Ipv6Forward) == Some(0) {
        settings.note_ipv6_host()?;
    } else if !settings.was_ipv6_host() {
        return Ok(Vec::new());
    }
    let mut keys = Vec::new();
    for link in host_links(settings, own)? {
        let forwarding = format!("{LINKS}/{link}/forwarding");
        let was_router = if is_enabling { read(&forwarding) } else { saved.get(&forwarding).cloned() };
        let key = SysctlKey::AcceptRa(link);
        let is_due = || read(&key.path()).as_deref() == Some(UNLESS_FORWARDING);
        if was_router.is_none_or(|value| value == "0") && is_due() {
            settings.save_value(key.path(), UNLESS_FORWARDING)?;
            // A network manager may have taken a new link over meanwhile.
            if is_due() {
                fs::write(settings.folder().join(key.path()), ALWAYS)?;
            }
        }
        keys.push(key);
    }
    Ok(keys)
}

fn host_links(settings: &Settings, own: &[Interface]) -> io::Result<Vec<IfName>> {
    let mut links = Vec::new();
    for entry in fs::read_dir(settings.folder().join(LINKS))? {
        if let Some(name) = entry?.file_name().to_str()
            && !["all", "default", "lo"].contains(&name)
            && let Ok(name) = name.parse()
            && !Marks::Node.is_our_name(&name)
            && (!is_guest_name(&name) || own.iter().any(|link| link.name == name))
        {
            links.push(name);
        }
    }
    Ok(links)
}
