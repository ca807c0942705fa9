//! Tests which of the features that Tartan uses the running kernel has.

use std::error::Error;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use tartan_bpf::{CacheLoader, Guards, Pins, SharedMaps};
use tartan_dataplane::nftables::{Chain, Statement, Table, TableFamily};
use tartan_dataplane::{Parts, Ruleset, lookups, services};
use tartan_model::Family;

use crate::nft::TemporaryTable;
use crate::{
    Batch, DenialLog, FlowLogError, Kernel, Marks, NetnsError, Nftables, PacketQueue, Request, Rtnl, netns,
};

const BPF_MOUNT: &str = "/sys/fs/bpf";

/// A kernel feature that Tartan can use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelFeature {
    /// An nftables family, including all expressions that Tartan uses in it.
    Tables(TableFamily),
    Veth,
    Bridge,
    /// Netfilter's hooks for bridged IP packets.
    BridgeFilter,
    Vxlan,
    Tun,
    ConntrackEvents,
    /// The netfilter log, by which the agent learns of denied packets.
    PacketLog,
    Esp,
    WireGuard,
    BpfGuards,
    FlowCache,
    /// The table for Services, with session affinity.
    Services,
    /// The table and the queue that hold DNS answers.
    DnsQueue,
}

/// The result of a test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Support {
    Present,
    /// The kernel refused, with this error.
    Missing(String),
    /// The test could not run, for this reason.
    Unknown(String),
}

impl KernelFeature {
    /// Tries the feature in new network and mount namespaces, so the host's are not changed. The kernel may load modules.
    ///
    /// # Errors
    /// Fails without `CAP_SYS_ADMIN`.
    pub fn test(self) -> Result<Support, NetnsError> {
        netns::run_in_new(|| self.test_here().unwrap_or_else(|error| Support::Missing(describe(&*error))))
    }

    fn test_here(self) -> Result<Support, Box<dyn Error>> {
        match self {
            KernelFeature::Tables(family) => create_table(family)?,
            KernelFeature::Veth => create_link(InfoKind::Veth, None)?,
            KernelFeature::WireGuard => create_link(InfoKind::Wireguard, None)?,
            KernelFeature::Bridge => create_link(InfoKind::Bridge, None)?,
            KernelFeature::Vxlan => {
                create_link(InfoKind::Vxlan, Some(InfoData::Vxlan(vec![InfoVxlan::Id(1)])))?
            }
            KernelFeature::BridgeFilter if Path::new("/proc/sys/net/bridge").exists() => {}
            KernelFeature::BridgeFilter => return Err("the module br_netfilter is not loaded".into()),
            KernelFeature::Tun => match File::open("/dev/net/tun") {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    return Ok(Support::Unknown(format!("cannot open /dev/net/tun: {error}")));
                }
                opened => drop(opened.map_err(|error| format!("cannot open /dev/net/tun: {error}"))?),
            },
            KernelFeature::ConntrackEvents => match Kernel::open(Marks::Node)?.connection_events() {
                // Containers have a read-only /proc/sys.
                Err(FlowLogError::Sysctl(path, refused)) if refused.errno != libc::ENOENT => {
                    return Ok(Support::Unknown(format!("cannot write {path}: {refused}")));
                }
                opened => drop(opened?),
            },
            KernelFeature::PacketLog => drop(DenialLog::open()?),
            KernelFeature::Esp => Kernel::open(Marks::Node)?.check_esp(Family::Ipv4)?,
            KernelFeature::BpfGuards | KernelFeature::FlowCache if is_locked_down() => {
                return Err("the kernel runs with lockdown=confidentiality".into());
            }
            KernelFeature::BpfGuards | KernelFeature::FlowCache
                if tartan_privileges::is_in_user_namespace() =>
            {
                return Ok(Support::Unknown("BPF cannot be tested in a user namespace".into()));
            }
            KernelFeature::Services => create_tables(&[services::table(&services::Options {
                timeouts: vec![1],
                has_loopback: true,
            })])?,
            KernelFeature::DnsQueue => create_dns_queue()?,
            KernelFeature::BpfGuards => match mount_private_bpf() {
                Ok(pins) => drop(Guards::load(pins)?),
                Err(errno) => {
                    return Ok(Support::Unknown(format!("cannot mount a BPF file system: {errno}")));
                }
            },
            KernelFeature::FlowCache => drop(CacheLoader::new(None, SharedMaps::default())?.load()?),
        }
        Ok(Support::Present)
    }
}

fn create_table(family: TableFamily) -> Result<(), Box<dyn Error>> {
    let parts = Parts {
        masquerade: true,
        isolation: true,
        bridge_policy: true,
        host_ports: true,
        ..Parts::default()
    };
    let mut tables =
        Ruleset { refuses_plain: true, ..Ruleset::of(parts) }.tables(false, None, &Default::default());
    tables.retain(|table| table.id.family == family);
    if let Some(table) = tables.first_mut().filter(|_| family == TableFamily::Inet) {
        // Of the policy table's statements, only these need further kernel options.
        table.chains.push(Chain::new("policy", vec![vec![Statement::KeepTracked, Statement::Label(1)]]));
    }
    create_tables(&tables)
}

fn create_dns_queue() -> Result<(), Box<dyn Error>> {
    let mut table = TemporaryTable::create(&lookups::table())?;
    drop(PacketQueue::open(lookups::QUEUE)?);
    if table.put_chain(lookups::hold_chain(Statement::Queue)).is_err() {
        table.put_chain(lookups::hold_chain(Statement::XtablesQueue))?;
    }
    Ok(())
}

fn create_tables(tables: &[Table]) -> Result<(), Box<dyn Error>> {
    let mut batch = Batch::default();
    for table in tables {
        batch.add_table(table.id.family, table.id.name, 0);
        batch.fill_table(table);
    }
    let refusal = Nftables::open()?.commit(&batch).err().into_iter().flatten().next();
    refusal.map_or(Ok(()), |(_, refused)| Err(refused.into()))
}

fn create_link(kind: InfoKind, data: Option<InfoData>) -> Result<(), Box<dyn Error>> {
    let mut link = LinkMessage::default();
    let info = [LinkInfo::Kind(kind)].into_iter().chain(data.map(LinkInfo::Data));
    link.attributes.push(LinkAttribute::LinkInfo(info.collect()));
    let request = Request::new(RouteNetlinkMessage::NewLink(link), NLM_F_CREATE | NLM_F_EXCL);
    Ok(Rtnl::open()?.request(vec![request]).into_iter().collect::<Result<(), _>>()?)
}

/// Mounts a BPF file system that only the calling thread sees. Its pins end with the thread.
fn mount_private_bpf() -> nix::Result<Pins> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_PRIVATE | MsFlags::MS_REC, None::<&str>)?;
    mount(Some("bpf"), BPF_MOUNT, Some("bpf"), MsFlags::empty(), None::<&str>)?;
    Ok(Pins::new(Path::new(BPF_MOUNT), Some(BPF_MOUNT.into())))
}

fn describe(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {}", describe(source)))
}

/// Returns true if the kernel runs with `lockdown=confidentiality`, which forbids BPF programs to read kernel memory.
pub fn is_locked_down() -> bool {
    // Containers do not see securityfs.
    match fs::read_to_string("/sys/kernel/security/lockdown") {
        Ok(modes) => modes.contains("[confidentiality]"),
        Err(_) => {
            fs::read_to_string("/proc/cmdline").is_ok_and(|line| line.contains("lockdown=confidentiality"))
        }
    }
}
