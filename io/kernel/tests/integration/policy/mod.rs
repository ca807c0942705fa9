//! Tests the `tartan-policy` nftables table against a real kernel.

mod clients;
mod denials;
mod fixtures;
mod hosts;
mod marks;
mod packets;
mod remote;
mod replacement;
mod rows;
