//! Identifies the machine and its current boot, to distinguish a node from a clone of its disk.

use std::fs;

use serde::{Deserialize, Serialize};

/// The kernel's id of the current boot (random(4)).
const BOOT: &str = "/proc/sys/kernel/random/boot_id";

/// The identity of a machine and of its current boot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Machine {
    pub fingerprint: Fingerprint,
    pub boot: Option<String>,
}

/// Identifies a machine by hashes of its ids. Unknown parts are not compared.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// Hash of the operating system's machine ID (machine-id(5)).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    system: Option<String>,
    /// Hash of the DMI product UUID, which the manufacturer or the hypervisor sets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    product: Option<String>,
}

/// The result of comparing two fingerprints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FingerprintMatch {
    /// No known part differs.
    Same,
    /// One part differs. The machine is a clone, or its mainboard or operating system was replaced.
    Partial,
    /// Both parts differ.
    Different,
}

/// Replaces the machine's ids in a lab, whose nodes share one machine.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct MachineFlags {
    /// The machine's id
    #[arg(long, env = "TARTAN_MACHINE_ID", hide = true)]
    machine_id: Option<String>,
    /// The product's UUID
    #[arg(long, env = "TARTAN_PRODUCT_UUID", hide = true)]
    product_uuid: Option<String>,
    /// The boot's id
    #[arg(long, env = "TARTAN_BOOT_ID", hide = true)]
    boot_id: Option<String>,
}

impl Machine {
    /// Reads the IDs of this machine. Values in `flags` take precedence.
    pub fn find(flags: MachineFlags) -> Machine {
        let read = |path: &str| fs::read_to_string(path).ok().map(|text| text.trim().to_owned());
        let word = |given: Option<String>, path: &str| {
            given.or_else(|| read(path)).filter(|text| !text.is_empty()).map(|text| hash(&text))
        };
        Machine {
            fingerprint: Fingerprint {
                system: word(flags.machine_id, "/etc/machine-id"),
                product: word(flags.product_uuid, "/sys/class/dmi/id/product_uuid"),
            },
            boot: flags.boot_id.or_else(|| read(BOOT)),
        }
    }
}

impl Fingerprint {
    /// Returns true if at least one of the machine's IDs is known.
    pub fn is_known(&self) -> bool {
        self.system.is_some() || self.product.is_some()
    }

    /// Returns a 64-bit hash of the fingerprint.
    pub fn number(&self) -> u64 {
        let part = |part: &Option<String>| part.clone().unwrap_or_default();
        fnv(&format!("{}/{}", part(&self.system), part(&self.product)))
    }

    /// Compares the parts that are known in both fingerprints.
    pub fn compare(&self, other: &Fingerprint) -> FingerprintMatch {
        let parts = [(&self.system, &other.system), (&self.product, &other.product)];
        let known = parts.into_iter().filter_map(|(one, other)| one.as_ref().zip(other.as_ref()));
        match known.filter(|(one, other)| one != other).count() {
            0 => FingerprintMatch::Same,
            1 => FingerprintMatch::Partial,
            _ => FingerprintMatch::Different,
        }
    }
}

fn hash(text: &str) -> String {
    format!("{:016x}", fnv(text))
}

/// Computes the 64-bit FNV-1a hash. It is stable across releases, and does not show the original ID.
fn fnv(text: &str) -> u64 {
    text.bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(system: &str, product: &str) -> Fingerprint {
        let part = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Fingerprint { system: part(system), product: part(product) }
    }

    #[test]
    fn unknown_parts_are_not_compared() {
        let one = machine("a", "b");
        assert_eq!(one.compare(&machine("a", "b")), FingerprintMatch::Same);
        assert_eq!(one.compare(&machine("", "b")), FingerprintMatch::Same);
        assert_eq!(one.compare(&machine("", "")), FingerprintMatch::Same);
        assert_eq!(one.compare(&machine("a", "c")), FingerprintMatch::Partial);
        assert_eq!(one.compare(&machine("c", "")), FingerprintMatch::Partial);
        assert_eq!(one.compare(&machine("c", "d")), FingerprintMatch::Different);
    }
}
