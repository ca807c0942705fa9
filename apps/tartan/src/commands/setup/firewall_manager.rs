//! Opens firewalld or ufw for Tartan, if the user consents.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use tartan_model::Cidr;

use super::firewall::Ports;
use crate::client::subprocess;
use crate::input::prompt::Prompt;

/// The ports of the firewalld service and the ufw profile in `deploy/firewall`.
const PROFILE: [(&str, u16); 5] = [("udp", 8472), ("udp", 8473), ("udp", 8474), ("tcp", 8474), ("udp", 8477)];
const SERVICE_FILE: &str = "usr/lib/firewalld/services/tartan.xml";
const PROFILE_FILE: &str = "etc/ufw/applications.d/tartan";

/// The traffic that the firewall must accept.
#[derive(Default)]
pub(super) struct Needs {
    /// The ports for other nodes, unless this is the only machine.
    pub(super) nodes: Option<Ports>,
    pub(super) uplink: Option<String>,
    pub(super) pools: Vec<Cidr>,
    pub(super) name_servers: Vec<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Firewalld,
    Ufw,
}

/// The firewall that runs on this machine.
pub(super) struct FirewallManager {
    kind: Kind,
    root: PathBuf,
    prompt: Prompt,
    /// The user's answer. One answer covers the steps before and after a join.
    consent: Option<bool>,
}

impl FirewallManager {
    pub(super) fn find(root: &Path, prompt: Prompt, has_consent: bool) -> Option<FirewallManager> {
        let ufw = fs::read_to_string(root.join("etc/ufw/ufw.conf")).unwrap_or_default();
        let kind = if ufw.lines().any(|line| line.trim() == "ENABLED=yes") {
            Kind::Ufw
        } else if root.join("run/firewalld").exists() || root.join("run/firewalld.pid").exists() {
            Kind::Firewalld
        } else {
            return None;
        };
        Some(FirewallManager { kind, root: root.into(), prompt, consent: has_consent.then_some(true) })
    }

    /// Runs the missing steps if the user consents. Otherwise returns a warning that lists them.
    ///
    /// # Errors
    /// Fails if a step fails.
    pub(super) fn open(&mut self, needs: &Needs) -> Result<Option<String>> {
        let (name, steps) = match self.kind {
            Kind::Firewalld => ("firewalld", self.firewalld_steps(needs)),
            Kind::Ufw => ("ufw", self.ufw_steps(needs)),
        };
        if steps.is_empty() {
            return Ok(None);
        }
        let question = format!(
            "{name} blocks Tartan's traffic. Tartan can open its ports between nodes, and accept traffic from its containers:\n  {}",
            steps.join("\n  ")
        );
        if !*self.consent.get_or_insert_with(|| self.prompt.offer(&question)) {
            let steps = steps.join(" && ");
            return Ok(Some(format!(
                "{name} may block Tartan's traffic; repeat this command with --open-firewall, or run: {steps}"
            )));
        }
        for step in steps {
            let mut words = step.split(' ');
            let program = words.next().unwrap_or_default();
            subprocess::output(Command::new(program).args(words), &[], program)
                .with_context(|| format!("cannot run `{step}`"))?;
        }
        Ok(None)
    }

    /// Returns true if the saved rules let containers reach the node's DNS server.
    pub(super) fn allows_dns(&self, needs: &Needs) -> bool {
        let rules = self.saved_rules();
        match self.kind {
            Kind::Firewalld => {
                rules.contains("port=\"53\"")
                    || rules.contains("name=\"dns\"")
                    || needs.pools.iter().all(|pool| rules.contains(&format!("\"{pool}\"")))
            }
            Kind::Ufw => {
                rules.lines().any(|line| line.starts_with("### tuple ### allow") && line.contains(" 53 "))
            }
        }
    }

    fn saved_rules(&self) -> String {
        let files = match self.kind {
            Kind::Firewalld => {
                let zones =
                    fs::read_dir(self.root.join("etc/firewalld/zones")).into_iter().flatten().flatten();
                zones
                    .map(|zone| zone.path())
                    .filter(|path| path.extension().is_some_and(|it| it == "xml"))
                    .collect()
            }
            Kind::Ufw => vec![self.root.join("etc/ufw/user.rules"), self.root.join("etc/ufw/user6.rules")],
        };
        files.iter().filter_map(|file| fs::read_to_string(file).ok()).collect()
    }

    /// Each change is made twice, because `--reload` would drop the rules that other programs have added at run time.
    /// `firewall-cmd` takes only one kind of option in each call.
    fn firewalld_steps(&self, needs: &Needs) -> Vec<String> {
        let (rules, mut steps) = (self.saved_rules(), Vec::new());
        let add = |steps: &mut Vec<String>, options: &str| {
            steps.extend(
                ["firewall-cmd --permanent", "firewall-cmd"].map(|command| format!("{command}{options}")),
            );
        };
        if let Some(Ports { numbers, .. }) = &needs.nodes {
            let zone = needs
                .uplink
                .as_deref()
                .and_then(zone_of)
                .map(|zone| format!(" --zone={zone}"))
                .unwrap_or_default();
            let options = |ports: &[(&str, u16)]| -> String {
                ports.iter().map(|(protocol, port)| format!(" --add-port={port}/{protocol}")).collect()
            };
            let is_missing = |(protocol, port): &(&str, u16)| {
                !rules.contains(&format!("port=\"{port}\" protocol=\"{protocol}\""))
            };
            let mut ports = Vec::from_iter(numbers.iter().copied().filter(is_missing));
            if self.root.join(SERVICE_FILE).exists() {
                ports.retain(|port| !PROFILE.contains(port));
                if !rules.contains("name=\"tartan\"") {
                    // A running firewalld knows a new service only in its permanent configuration.
                    steps.push(format!("firewall-cmd --permanent{zone} --add-service=tartan"));
                    steps.push(format!("firewall-cmd{zone}{}", options(&PROFILE)));
                    steps.push(format!("firewall-cmd{zone} --add-protocol=esp"));
                }
            } else if needs.nodes.as_ref().is_some_and(|it| it.has_esp) && !rules.contains("value=\"esp\"") {
                add(&mut steps, &format!("{zone} --add-protocol=esp"));
            }
            if !ports.is_empty() {
                add(&mut steps, &format!("{zone}{}", options(&ports)));
            }
        }
        for pool in needs.pools.iter().filter(|pool| !rules.contains(&format!("\"{pool}\""))) {
            add(&mut steps, &format!(" --zone=trusted --add-source={pool}"));
        }
        steps
    }

    /// ufw's default rules already allow the probes, which are ICMP echo requests.
    fn ufw_steps(&self, needs: &Needs) -> Vec<String> {
        let rules = self.saved_rules();
        let has = |words: &[&str]| {
            let mut tuples = rules.lines().filter(|line| line.starts_with("### tuple ###"));
            tuples.any(|line| words.iter().all(|word| line.split(' ').any(|it| it == *word)))
        };
        let mut steps = Vec::new();
        if let Some(Ports { numbers, has_esp, .. }) = &needs.nodes {
            let has_profile = self.root.join(PROFILE_FILE).exists();
            if has_profile && !has(&["allow", "Tartan"]) {
                steps.push("ufw allow Tartan".into());
            }
            for (protocol, port) in numbers.iter().filter(|port| !(has_profile && PROFILE.contains(port))) {
                if !has(&["allow", protocol, &port.to_string()]) {
                    steps.push(format!("ufw allow {port}/{protocol}"));
                }
            }
            if *has_esp && !has(&["allow", "esp"]) {
                steps.push("ufw allow proto esp from any to any".into());
            }
        }
        for pool in needs.pools.iter().filter(|pool| !has(&["route:allow", &pool.to_string()])) {
            steps.push(format!("ufw route allow from {pool}"));
        }
        for server in needs.name_servers.iter().filter(|server| !has(&["allow", "53", &server.to_string()])) {
            steps.push(format!("ufw allow to {server} port 53"));
        }
        steps
    }
}

/// Returns an interface's firewalld zone, or `None` for the default zone.
fn zone_of(interface: &str) -> Option<String> {
    let mut query = Command::new("firewall-cmd");
    let zone =
        subprocess::output(query.arg(format!("--get-zone-of-interface={interface}")), &[], "firewall-cmd")
            .ok()?;
    Some(String::from_utf8_lossy(&zone).trim().to_owned()).filter(|zone| !zone.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_files_have_the_ports_of_the_profile() {
        let service = include_str!("../../../../../deploy/firewall/firewalld.xml");
        let profile = include_str!("../../../../../deploy/firewall/ufw");
        let ports = profile.lines().find_map(|line| line.strip_prefix("ports=")).unwrap();
        for (protocol, port) in PROFILE {
            assert!(service.contains(&format!("protocol=\"{protocol}\" port=\"{port}\"")), "{port}");
            assert!(
                ports.split('|').any(|it| it.ends_with(protocol) && it.contains(&port.to_string())),
                "{port}"
            );
        }
        assert_eq!(service.matches("<port ").count(), PROFILE.len());
    }
}
