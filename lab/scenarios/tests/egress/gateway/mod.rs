//! Egress gateways, with real agents and packets.

mod debian;
mod failover;
mod faults;
mod reports;
mod testbed;
