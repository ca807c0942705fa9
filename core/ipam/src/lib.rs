//! Who owns which block of a pool, and which address of a block is next.
//!
//! Nothing here keeps time or throws dice: the only luck is a seed that the caller hands in.

mod block;
mod choice;
mod ranges;

pub use block::{
    BlockAddresses, IpamError, MAX_RELEASED, Released, capacity, gateway, is_for_pods, is_small, own_address,
    pod_addresses,
};
pub use choice::{BlockCount, choose_block, count_blocks, count_free_blocks, reserved_block, useless_blocks};
