//! Command-line arguments of `tartan lab fault`.

use clap::{Args, Subcommand};
use tartan_netlab::fault::{End, Fault, Pair};
use tartan_netlab::names::LabNode;

pub(super) const EXAMPLES: &str = "\
Examples:
  # drop all traffic between n1 and n2
  tartan lab fault add partition n1 n2
  # drop packets from n1 to n2, but not from n2 to n1
  tartan lab fault add one-way n1 n2
  # no VXLAN between any nodes
  tartan lab fault add block-udp 8472
  # drop larger packets without an ICMP error
  tartan lab fault add mtu n1 n2 1400
  # either end can be `outside`, the lab's external host
  tartan lab fault add loss n1 outside 30
  # either end can be a router from `tartan lab router add`
  tartan lab fault add partition n1 r1
  # several faults can be active at once; `tartan lab status` shows them
  tartan lab fault add kill n3
  # remove one fault
  tartan lab fault delete partition n1 n2
  # remove all faults
  tartan lab fault clear";

#[derive(Debug, Subcommand)]
pub(super) enum FaultVerb {
    /// Add a fault
    #[command(subcommand, after_help = EXAMPLES)]
    Add(FaultKind),
    /// Remove a fault; use the same arguments as when you added it
    #[command(
        subcommand,
        name = "delete",
        visible_alias = "rm",
        alias = "remove",
        after_help = "Example: tartan lab fault delete partition n1 n2"
    )]
    Rm(FaultKind),
    #[command(flatten)]
    Kind(FaultKind),
    /// Remove all faults: repair the network, and restart the agents that faults stopped
    #[command(after_help = "Example: tartan lab fault clear")]
    Clear,
}

#[derive(Debug, Subcommand)]
pub(super) enum FaultKind {
    /// Drop everything between A and B
    #[command(after_help = "Example: tartan lab fault add partition n1 n2")]
    Partition(Ends),
    /// Drop IP packets from A to B; those from B to A still pass
    #[command(after_help = "Example: tartan lab fault add one-way n1 n2")]
    OneWay(Ends),
    /// Drop UDP datagrams to a port, between A and B or between any nodes
    #[command(after_help = "\
Examples:
  tartan lab fault add block-udp 8472
  tartan lab fault add block-udp 8472 n1 n2")]
    BlockUdp {
        /// The destination port
        port: u16,
        /// Only between A and B
        #[arg(num_args = 2, value_names = ["A", "B"])]
        ends: Vec<End>,
    },
    /// Drop UDP datagrams to a port from A to B
    #[command(after_help = "Example: tartan lab fault add one-way-udp 8472 n1 n2")]
    OneWayUdp {
        /// The destination port
        port: u16,
        #[command(flatten)]
        ends: Ends,
    },
    /// Drop IP packets larger than SIZE between A and B, without an ICMP error
    #[command(after_help = "Example: tartan lab fault add mtu n1 n2 1400")]
    Mtu {
        #[command(flatten)]
        ends: Ends,
        /// The largest IP packet that passes, in bytes
        size: u16,
    },
    /// Drop packets between A and B at random, in both directions
    #[command(after_help = "Example: tartan lab fault add loss n1 n2 30")]
    Loss {
        #[command(flatten)]
        ends: Ends,
        /// Percentage of packets to drop: 1 to 100
        percent: u8,
    },
    /// Kill a node's agent with SIGKILL
    #[command(after_help = "Example: tartan lab fault add kill n2")]
    Kill {
        /// The node
        #[arg(id = "lab-node", value_name = "NODE")]
        node: LabNode,
    },
    /// Stop a node's agent with SIGTERM
    #[command(after_help = "Example: tartan lab fault add stop n2")]
    Stop {
        /// The node
        #[arg(id = "lab-node", value_name = "NODE")]
        node: LabNode,
    },
}

#[derive(Debug, Args)]
pub(super) struct Ends {
    /// A node, a router, or `outside`
    #[arg(value_name = "A")]
    from: End,
    /// The other end
    #[arg(value_name = "B")]
    to: End,
}

impl From<Ends> for Pair {
    fn from(Ends { from, to }: Ends) -> Pair {
        Pair { from, to }
    }
}

impl From<FaultKind> for Fault {
    fn from(kind: FaultKind) -> Fault {
        match kind {
            FaultKind::Partition(ends) => Fault::Partition(ends.into()),
            FaultKind::OneWay(ends) => Fault::OneWay(ends.into()),
            FaultKind::BlockUdp { port, ends } => {
                let mut ends = ends.into_iter();
                let pair = ends.next().zip(ends.next()).map(|(from, to)| Pair { from, to });
                Fault::BlockUdp { port, pair }
            }
            FaultKind::OneWayUdp { port, ends } => Fault::OneWayUdp { port, pair: ends.into() },
            FaultKind::Mtu { ends, size } => Fault::Mtu { pair: ends.into(), size },
            FaultKind::Loss { ends, percent } => Fault::Loss { pair: ends.into(), percent },
            FaultKind::Kill { node } => Fault::Kill { node },
            FaultKind::Stop { node } => Fault::Stop { node },
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Cli, Verb};
    use crate::commands::lab;

    fn parse(line: &str) -> Result<FaultVerb, clap::Error> {
        let words = ["tartan", "lab", "fault"].into_iter().chain(line.split_whitespace());
        match Cli::try_parse_from(words)?.verb {
            Verb::Lab(lab::Lab { verb: lab::Verb::Fault(verb), .. }) => Ok(verb),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn faults_parse_with_and_without_add_and_display_the_same() {
        let words = [
            "partition n1 n2",
            "one-way n1 outside",
            "partition n1 r1",
            "block-udp 8472",
            "block-udp 8472 n1 n2",
            "one-way-udp 8472 n2 n1",
            "mtu n1 n2 1400",
            "loss n1 n2 30",
            "kill n1",
            "stop n1",
        ];
        for fault in words {
            for add in ["add ", ""] {
                let (FaultVerb::Add(kind) | FaultVerb::Kind(kind)) = parse(&format!("{add}{fault}")).unwrap()
                else {
                    panic!("{fault}")
                };
                assert_eq!(Fault::from(kind).to_string(), fault);
            }
        }
        let wrong = [
            "block-udp 8472 n1",
            "block-udp 70000",
            "mtu n1 n2",
            "partition n1 wire",
            "loss n1 n2 -1",
            "sleep n1",
        ];
        for fault in wrong {
            assert_eq!(parse(&format!("add {fault}")).unwrap_err().exit_code(), 2, "{fault}");
        }
    }
}
