//! Tests the `tartan-policy` nftables table against a real kernel.

mod clients;
mod cost;
mod denials;
mod fixtures;
mod hosts;
mod marks;
mod packets;
mod rows;
