//! Egress gateways, with real agents and packets.

mod debian;
mod failover;
mod faults;
mod hosts;
mod interfaces;
mod reports;
mod several;
mod testbed;
