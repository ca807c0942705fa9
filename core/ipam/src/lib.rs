//! IP address management: chooses the blocks of a pool for nodes, and allocates addresses within a block.
//!
//! This crate is deterministic. It reads no clock, and its only source of randomness is a seed that the caller passes in.

mod block;
mod choice;
mod ranges;

pub use block::{
    BlockAddresses, IpamError, MAX_RELEASED, Released, capacity, gateway, is_for_pods, is_small, own_address,
    pod_addresses,
};
pub use choice::{BlockCount, choose_block, count_blocks, count_free_blocks, reserved_block, useless_blocks};
