//! System calls that libbpf-rs does not wrap: managing tcx programs (Linux 6.6, kernel/bpf/tcx.c), and reading a program's name
//! and maps.

use std::io;
use std::mem::{size_of, zeroed};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr;

use libbpf_rs::libbpf_sys::{
    BPF_TCX_INGRESS, bpf_prog_attach_opts, bpf_prog_detach_opts, bpf_prog_get_info_by_fd, bpf_prog_info,
    bpf_prog_query_opts,
};

/// Maximum number of tcx programs on a link (`BPF_MPROG_MAX`).
const MAX_PROGRAMS: u32 = 64;
/// Maximum number of maps that a program can use (`MAX_USED_MAPS`).
const MAX_MAPS: u32 = 64;

/// Returns the IDs of the programs attached to a link's tcx hook, `BPF_TCX_INGRESS` or `BPF_TCX_EGRESS`.
///
/// # Errors
/// Fails if the kernel has no tcx, or the link does not exist.
pub(crate) fn programs_at_tcx(link: u32, hook: u32) -> io::Result<Vec<u32>> {
    let mut ids = [0_u32; MAX_PROGRAMS as usize];
    // SAFETY: the struct consists of numbers and pointers, for which zero is a valid value.
    let mut options: bpf_prog_query_opts = unsafe { zeroed() };
    options.sz = size_of::<bpf_prog_query_opts>() as _;
    options.prog_ids = ids.as_mut_ptr();
    options.__bindgen_anon_1.count = MAX_PROGRAMS;
    // SAFETY: the kernel writes at most `count` ids, for which the array has room; both live until the call returns.
    let answer = unsafe { bpf_prog_query_opts(link.cast_signed(), hook, &raw mut options) };
    match to_result(answer) {
        // No program was ever attached there.
        Err(error) if error.raw_os_error() == Some(nix::libc::ENOENT) => return Ok(Vec::new()),
        other => other?,
    }
    // SAFETY: both fields of the union are the same number.
    let count = unsafe { options.__bindgen_anon_1.count };
    Ok(ids.into_iter().take(count as usize).collect())
}

/// Attaches a program to a link's tcx ingress hook.
pub(crate) fn attach_to_tcx(program: BorrowedFd<'_>, link: u32) -> io::Result<()> {
    let (program, link) = (program.as_raw_fd(), link.cast_signed());
    // SAFETY: the descriptor is open, and a null pointer means no options.
    to_result(unsafe { bpf_prog_attach_opts(program, link, BPF_TCX_INGRESS, ptr::null()) })
}

/// Detaches a program from a link's tcx ingress hook.
pub(crate) fn detach_from_tcx(program: BorrowedFd<'_>, link: u32) -> io::Result<()> {
    let (program, link) = (program.as_raw_fd(), link.cast_signed());
    // SAFETY: the descriptor is open, and a null pointer means no options.
    to_result(unsafe { bpf_prog_detach_opts(program, link, BPF_TCX_INGRESS, ptr::null()) })
}

/// Returns true if the program has this name.
pub(crate) fn has_name(program: BorrowedFd<'_>, name: &str) -> bool {
    // SAFETY: the struct consists of numbers and pointers, for which zero is a valid value.
    let mut info: bpf_prog_info = unsafe { zeroed() };
    let mut length = size_of::<bpf_prog_info>() as u32;
    // SAFETY: the kernel writes at most `length` bytes, and nothing through the null pointers in the struct.
    let answer = unsafe { bpf_prog_get_info_by_fd(program.as_raw_fd(), &raw mut info, &raw mut length) };
    let found = info.name.iter().flat_map(|letter| letter.to_ne_bytes()).take_while(|letter| *letter != 0);
    answer == 0 && found.eq(name.bytes())
}

/// Returns the IDs of the maps that a program uses, or an empty list if they cannot be read.
pub(crate) fn maps_of(program: BorrowedFd<'_>) -> Vec<u32> {
    let mut ids = [0_u32; MAX_MAPS as usize];
    // SAFETY: the struct consists of numbers and pointers, for which zero is a valid value.
    let mut info: bpf_prog_info = unsafe { zeroed() };
    (info.map_ids, info.nr_map_ids) = (ids.as_mut_ptr() as u64, MAX_MAPS);
    let mut length = size_of::<bpf_prog_info>() as u32;
    // SAFETY: the kernel writes at most `length` bytes and `nr_map_ids` IDs, for which the array has room.
    let answer = unsafe { bpf_prog_get_info_by_fd(program.as_raw_fd(), &raw mut info, &raw mut length) };
    ids.into_iter().take(if answer == 0 { info.nr_map_ids as usize } else { 0 }).collect()
}

/// Converts a libbpf return value, which is a negative errno on failure, to a result.
fn to_result(answer: i32) -> io::Result<()> {
    if answer < 0 { Err(io::Error::from_raw_os_error(-answer)) } else { Ok(()) }
}
